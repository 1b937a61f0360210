"""The fault test on real processes, and a second checker for its histories."""
