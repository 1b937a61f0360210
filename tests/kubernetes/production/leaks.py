"""Judges whether the heap or the data directory of a server grows with its requests.

Jobs, buffers and history come and go, but a leak raises the floor. So the lowest sample of the last fifth of all requests is
compared with the lowest one soon after the first fifth, which fills the caches.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

# The record of authors is bounded, but grows for longer than a run: by 24 bytes per write, in a buffer that doubles.
BYTES_PER_REQUEST = 50.0
# Under a load that never rests, even the lowest heap has buffers and history, so this factor does not count.
STEADY_SLACK = 1.1
# A database may come to have a fifth of free space.
DISK_GROWTH = 1.25
# Below this, a few segments of the WAL would look like growth.
SMALL_DISK = 10**9
# With fewer, one buffer would look like a leak.
FEWEST_REQUESTS = 50_000


class Sample(NamedTuple):
    # Those that this server has received so far.
    requests: int
    heap: int
    disk: int


def floors(samples: Sequence[Sample], size: Callable[[Sample], int]) -> tuple[Sample, Sample] | None:
    if not samples or (total := samples[-1].requests - samples[0].requests) < FEWEST_REQUESTS:
        return None
    early, late = (
        [sample for sample in samples if low <= (sample.requests - samples[0].requests) / total <= high]
        for low, high in [(0.2, 0.45), (0.8, 1)]
    )
    return (min(early, key=size), min(late, key=size)) if early else None


def heap_growth(samples: Sequence[Sample], slack: float = 1) -> float | None:
    """In bytes per request, or None if there are too few."""
    both = floors(samples, lambda sample: sample.heap)
    return (both[1].heap - slack * both[0].heap) / (both[1].requests - both[0].requests) if both else None


def disk_growth(samples: Sequence[Sample]) -> float | None:
    """As a factor, or None if there are too few requests."""
    both = floors(samples, lambda sample: sample.disk)
    return max(both[1].disk, SMALL_DISK) / max(both[0].disk, SMALL_DISK) if both else None
