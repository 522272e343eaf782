"""Runs real programs for which Haltgate has no adapter."""
