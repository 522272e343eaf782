"""Tests of every guarantee on every path that a call can take."""
