"""Benchmarks of the proxies and the kill switch."""
