"""Tests of workloads and people that authenticate with a trusted issuer."""
