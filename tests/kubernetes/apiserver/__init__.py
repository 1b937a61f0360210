"""Cairn as the storage of real API servers."""
