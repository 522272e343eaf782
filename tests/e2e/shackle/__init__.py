"""Tests of the behavior that `docs/reference/shackle-conformance.md` lists."""
