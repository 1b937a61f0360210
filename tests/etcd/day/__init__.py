"""An ordinary day: no limit stops an honest client."""
