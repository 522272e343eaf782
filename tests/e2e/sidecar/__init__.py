"""Tests of `haltgate sidecar` and the socket transports."""
