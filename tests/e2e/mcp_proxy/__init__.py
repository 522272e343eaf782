"""Tests of `haltgate mcp`."""
