"""A cluster with every feature on."""
