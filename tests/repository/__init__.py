"""Checks of the manual, the site and the workflows."""
