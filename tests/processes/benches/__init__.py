"""The benchmarks that benches/README.md describes."""
