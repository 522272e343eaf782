"""Tests of workloads and users that authenticate with a trusted issuer."""
