"""Tests of `haltgate hook`, `haltgate run` and `haltgate setup`."""
