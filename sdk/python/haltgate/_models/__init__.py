"""Metering of model calls: the provider APIs, token usage and wrapped clients."""
