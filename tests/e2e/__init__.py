"""Tests that use the `haltgate` binary as its users do. The SDK's tests are in sdk/python/tests."""
