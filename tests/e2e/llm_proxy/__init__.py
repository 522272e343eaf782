"""Tests of `haltgate proxy`."""
