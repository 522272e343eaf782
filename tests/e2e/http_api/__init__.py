"""Tests of the HTTP API and its protocol adapters."""
