"""Gives each server a network namespace: the members in three zones, and the standby in another region.

The suite and its clients reach every server without delay. The switch is a process of its own, because a thread would wait
for the interpreter's lock at every frame.
"""

import contextlib
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Iterator

from tests.common.namespaces import Fault, Network
from tests.common.suite import LAUNCH
from tests.kubernetes.production.deployment import HOSTS, MEMBERS, SUBNET

# Round trips, in seconds.
BETWEEN_ZONES = 0.002
BETWEEN_REGIONS = 0.040


@contextlib.contextmanager
def apart() -> Iterator[dict[str, list[str]]]:
    """Yields, by server, the words that run a command in its namespace."""
    # The switch exits when its input is closed, also if the suite is killed. Ctrl-C does not reach it.
    with subprocess.Popen(
        [*LAUNCH, "network"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as switch:
        if not (line := switch.stdout and switch.stdout.readline()):
            raise RuntimeError("the network between the servers does not start")
        yield json.loads(line)


def main() -> None:
    # A real network does not become slower when the servers are busy.
    with contextlib.suppress(PermissionError):
        os.nice(-10)
    places = {name: place for place, name in enumerate(HOSTS, 1)}
    with contextlib.closing(Network(len(places), SUBNET)) as network:
        for one, other in itertools.combinations(places, 2):
            round_trip = BETWEEN_ZONES if one in MEMBERS and other in MEMBERS else BETWEEN_REGIONS
            network.between(places[one], [places[other]], Fault(delay=round_trip / 2))
        print(json.dumps({name: network.inside(place) for name, place in places.items()}), flush=True)
        sys.stdin.read()
