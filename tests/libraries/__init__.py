"""Suites that use the client libraries of other projects."""
