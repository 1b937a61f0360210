"""Judges whether the memory of a server levels off under a steady load.

A run is divided into quarters. The level of a quarter is the lower quartile of its samples, which ignores what a job holds
for a while. The first quarter fills the caches. The level of the last may exceed the higher one of the two before it by
2 %, for the allocator's noise. In two hours, that finds a steady leak of 2 MiB an hour in a server of 50 MiB.
"""

import statistics
from collections.abc import Sequence

ALLOWANCE = 0.02
# Ten for each quarter.
FEWEST_SAMPLES = 40


def levels(samples: Sequence[int]) -> list[float]:
    """The level of each quarter, or none if the run is too short. The samples are bytes, at equal intervals."""
    count = len(samples)
    if count < FEWEST_SAMPLES:
        return []
    quarters = [samples[count * number // 4 : count * (number + 1) // 4] for number in range(4)]
    return [statistics.quantiles(quarter)[0] for quarter in quarters]


def levels_off(samples: Sequence[int]) -> bool:
    match levels(samples):
        case [_, second, third, last]:
            return last <= max(second, third) * (1 + ALLOWANCE)
    return False
