"""Cairn on an old Linux."""
