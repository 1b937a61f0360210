"""Suites that need containers, virtual machines or another platform."""
