"""The guides that need several machines or a service."""
