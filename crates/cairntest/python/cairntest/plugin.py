"""The fixtures for pytest, which loads them by itself once the wheel is installed."""

from collections.abc import Iterator

import pytest

from . import Cluster


@pytest.fixture
def cairn() -> Iterator[Cluster]:
    """A new etcd-compatible cluster with one member."""
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def cairn3() -> Iterator[Cluster]:
    """A new etcd-compatible cluster with three members."""
    with Cluster(members=3) as cluster:
        yield cluster
