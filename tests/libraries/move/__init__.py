"""A move to three replicas and back."""
