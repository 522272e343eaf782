"""Tests of guards, presets, approval levels and policy simulation."""
