"""The table of all suites, and the commands that run them."""
