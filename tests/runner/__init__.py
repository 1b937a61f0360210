"""The table of all suites, and the command that runs them."""
