"""Tests the criterion on made-up samples. `scripts/test/system exec production --memory --planted` tests it on servers."""

import unittest
from collections.abc import Callable

from tests.kubernetes.production import leaks


def samples(size: Callable[[int], int], requests: int = 100_000) -> list[leaks.Sample]:
    """Of a function of the requests, with a job that holds 40 MB most of the time."""
    sizes = {at: 20_000_000 + size(at) + 40_000_000 * (at % 5000 > 0) for at in range(0, requests + 1, 1000)}
    return [leaks.Sample(at, size, 100 * size) for at, size in sizes.items()]


class Leaks(unittest.TestCase):
    def test_a_cache_that_fills_and_a_log_that_is_truncated_do_not_count(self) -> None:
        bounded = samples(lambda at: 500 * min(at, 20_000) + 500 * (at % 15_000))
        self.assertEqual((leaks.heap_growth(bounded), leaks.disk_growth(bounded)), (0, 1))

    def test_leaks_count_also_in_steps_and_after_a_peak(self) -> None:
        self.assertEqual(leaks.heap_growth(samples(lambda at: 100 * at)), 100)
        self.assertEqual(leaks.heap_growth(samples(lambda at: 100 * (at - at % 20_000))), 100)
        self.assertEqual(leaks.heap_growth(samples(lambda at: 10**9 if at < 25_000 else 100 * at)), 100)
        self.assertEqual(leaks.disk_growth(samples(lambda at: 500 * at)), 2)

    def test_a_short_run_shows_nothing(self) -> None:
        self.assertIsNone(leaks.heap_growth(samples(lambda at: 0, 40_000)))
        self.assertIsNone(leaks.heap_growth([]))
