"""Simulators, the model checker and the fuzzers."""
