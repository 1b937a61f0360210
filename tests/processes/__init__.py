"""Suites that need only processes of Cairn."""
