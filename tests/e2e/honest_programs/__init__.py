"""Tests that Haltgate does not harm a program that stays well within its budget."""
