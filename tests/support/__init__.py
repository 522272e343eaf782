"""Code that the Python tests in sdk/python/tests, tests/e2e and deploy/tests share.

A helper that only one directory needs belongs in that directory.
"""
