"""The suites and benchmarks that are written in Python. The package needs no installation.

tests/launch starts each command. `common` has what they share, and `runner` decides which suites run. Every other name is a suite,
or `benches`. tests/README.md describes them.
"""
