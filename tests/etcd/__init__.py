"""Suites that compare Cairn with a real etcd."""
