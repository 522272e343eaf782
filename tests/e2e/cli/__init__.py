"""Tests of the CLI's commands, and of the guides that use them."""
