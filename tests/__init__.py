"""The suites and benchmarks that are written in Python. The package needs no installation.

`runner` lists and runs the suites, and `common` has the code that they share. Every other package is a group of suites.
"""
