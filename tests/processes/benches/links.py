"""Measures how clusters of etcd and Cairn serve over bad links, and prints a Markdown table.

A is the elected leader, and B and C are followers. Each run has a new cluster. It needs root for network namespaces.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import math
import os
import pathlib
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from tests.common.members import Cluster, Member
from tests.common.namespaces import Network, ip
from tests.common.suite import NOT_YET, ROOT, isolate

# Puts, and as many gets, per member and second.
RATE = 5
# In seconds: the round trip between members, the time before the fault, and the time without failures that shows a recovery.
ROUND_TRIP, CALM, RECOVERED = 0.002, 5, 5
BODIES = {"put": {"key": b"written", "value": random.randbytes(2_000)}, "range": {"key": b"other"}}


class Packet(NamedTuple):
    way: str  # "AC" is from A to C
    time: float  # since the fault began, as all times below
    is_large: bool
    is_of_old_connection: bool


class Request(NamedTuple):
    member: str
    method: str
    sent: float
    ended: float
    is_ok: bool


def failed_puts(requests: list[Request]) -> float:
    """Failed puts at the worst member, %"""
    return 100 * max(
        statistics.mean(not one.is_ok for one in requests if (one.member, one.method) == (member, "put"))
        for member in {one.member for one in requests}
    )


def slowest_get(requests: list[Request]) -> float:
    """Slowest get at a follower, s"""
    gets = [one for one in requests if one.method == "range" and one.member != "A"]
    return max(one.ended - one.sent for one in gets)


def failed_gets(requests: list[Request]) -> float:
    """Failed gets at the followers, %"""
    return 100 * statistics.mean(not one.is_ok for one in requests if one.method == "range" and one.member != "A")


def recovery(requests: list[Request]) -> float:
    """All members serve after, s"""
    last = next((one for one in reversed(requests) if not one.is_ok), None)
    if last is None:
        return 0
    if last.sent > requests[-1].sent - RECOVERED:
        return math.inf
    return min(one.ended for one in requests if one.member == last.member and one.sent > last.sent)


def outage(requests: list[Request]) -> float:
    """Longest time without a write, s"""
    times = [0, *sorted(one.ended for one in requests if one.method == "put" and one.is_ok), requests[-1].sent]
    if times[-1] - times[-2] > RECOVERED:
        return math.inf
    return max(after - before for before, after in itertools.pairwise(times))


class Row(NamedTuple):
    title: str
    drops: Callable[[Packet], bool]
    # Their docstrings are their titles.
    measures: list[Callable[[list[Request]], float]]
    seconds: int = 20
    timeout: float = 2
    round_trip_of_a: float = ROUND_TRIP


ROWS = {
    "distant": Row(
        "A is 30 ms away, and the link B-C loses 20%",
        lambda packet: packet.way in ("BC", "CB") and random.random() < 0.2,
        [failed_puts],
        seconds=120,
        round_trip_of_a=0.03,
    ),
    "stuck": Row(
        "A's appends are stuck for 3 s",
        lambda packet: packet.way[0] == "A" and packet.is_large and packet.time < 3,
        [slowest_get, failed_gets],
        seconds=3,
        timeout=10,
    ),
    "cut": Row("The link A-C is cut", lambda packet: packet.way in ("AC", "CA"), [failed_puts, recovery]),
    "flap": Row(
        "The link A-C is cut for 2 s in every 4 s",
        lambda packet: packet.way in ("AC", "CA") and packet.time % 4 < 2,
        [failed_puts, recovery],
    ),
    "loss": Row(
        "The link A-C loses 20%",
        lambda packet: packet.way in ("AC", "CA") and random.random() < 0.2,
        [failed_puts, recovery],
    ),
    "firewall": Row("A firewall forgets all connections", lambda packet: packet.is_of_old_connection, [outage]),
    "mtu": Row("Only small packets leave A", lambda packet: packet.way[0] == "A" and packet.is_large, [outage]),
}


class Links(Network):
    """Delays the TCP packets between members once these have letters, and drops some from the time `begun` on."""

    mtu = 1500

    def __init__(self, size: int, row: Row) -> None:
        self.row, self.begun = row, math.inf
        self.letters: dict[int, str] = {}
        self.old_connections: set[bytes] = set()
        super().__init__(size)

    def fates(self, place: int, frame: bytes) -> Iterator[tuple[int, float]]:
        is_tcp = frame[12:14] == b"\x08\x00" and frame[23] == 6
        addresses_and_ports, now = frame[26:38], time.monotonic() - self.begun
        if now < 0:
            self.old_connections.add(addresses_and_ports)
        for to, _ in super().fates(place, frame):
            if not is_tcp or not {place, to} <= self.letters.keys():
                yield to, 0
                continue
            way = self.letters[place] + self.letters[to]
            packet = Packet(way, now, len(frame) > 1400, addresses_and_ports in self.old_connections)
            if now < 0 or not self.row.drops(packet):
                yield to, (self.row.round_trip_of_a if "A" in way else ROUND_TRIP) / 2

    def post(self, place: int, path: str, fields: dict[str, bytes]) -> dict[str, Any]:
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()})
        with contextlib.closing(http.client.HTTPConnection(self.address(place), 2379, self.row.timeout)) as connection:
            connection.request("POST", f"/v3/{path}", body)
            response = connection.getresponse()
            if response.status != 200:
                raise RuntimeError(f"{path}: {response.read().decode()}")
            return dict(json.load(response))

    def leads(self, place: int) -> bool:
        status = self.post(place, "maintenance/status", {})
        return bool(status.get("leader") == status["header"]["member_id"])

    def request(self, place: int, method: str) -> Request:
        sent, is_ok = time.monotonic(), False
        with contextlib.suppress(*NOT_YET):
            is_ok = "header" in self.post(place, f"kv/{method}", BODIES[method])
        return Request(self.letters[place], method, sent - self.begun, time.monotonic() - self.begun, is_ok)


def start(stack: contextlib.ExitStack, binary: pathlib.Path, links: Links) -> Sequence[Member]:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cairn-links-")))
    cluster = stack.enter_context(Cluster(folder, binary, environment={"PATH": os.environ["PATH"]}))
    for place in links.members():
        # The effect of a loss depends on the congestion control, and machines differ in their default.
        route = ip("-n", links.name(place), "route").split()[:3]
        ip("-n", links.name(place), "route", "replace", *route, "congctl", "cubic")
        host = f"http://{links.address(place)}"
        Member(cluster, f"m{place}", f"{host}:2379", f"{host}:2380", links.inside(place))
    return cluster.found(list(cluster.members.values()))


def run(binary: pathlib.Path, size: int, row: Row) -> list[Request]:
    """The requests, in the order in which they were sent."""
    with contextlib.ExitStack() as stack:
        links = stack.enter_context(contextlib.closing(Links(size, row)))
        members = start(stack, binary, links)
        # The leader is not moved, since Cairn would keep an operator's choice.
        links.letters = dict(zip(sorted(links.members(), key=links.leads, reverse=True), "ABCDE", strict=False))
        time.sleep(CALM)
        for place in links.members():
            links.post(place, "kv/put", BODIES["put"])
        if not links.leads(next(iter(links.letters))):
            raise RuntimeError("the leader has changed before the fault; use an idle machine")
        links.begun = time.monotonic()
        plan = list(itertools.product(BODIES, links.members())) * RATE * row.seconds
        futures = []
        # No request waits for an earlier one.
        with concurrent.futures.ThreadPoolExecutor(len(plan)) as pool:
            for number, (method, place) in enumerate(plan):
                time.sleep(max(0, links.begun + row.seconds * number / len(plan) - time.monotonic()))
                futures.append(pool.submit(links.request, place, method))
        for member in members:
            if member.has_crashed():
                raise RuntimeError(f"a member has exited:\n{member.output()[-2_000:]}")
        leaders = [letter for place, letter in links.letters.items() if links.leads(place)]
        print(f"{binary.name}: {row.title}: {' and '.join(leaders) or 'no member'} leads at the end", file=sys.stderr)
        return [future.result() for future in futures]


def cell(values: list[float]) -> str:
    """The median, and the range if the rounds differ."""
    low, median, high = (
        "no recovery" if value == math.inf else f"{round(value, 2 if value < 1 else 1 if value < 10 else 0):g}"
        for value in (min(values), statistics.median(values), max(values))
    )
    return median if low == high else f"{median} ({low} to {high})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)} (default: all)")
    parser.add_argument("--cairn", type=pathlib.Path, default=ROOT / "target/release/cairn", metavar="PATH")
    parser.add_argument("--etcd", type=pathlib.Path, metavar="PATH", help="without it, only Cairn is measured")
    parser.add_argument("--members", type=int, choices=(3, 5), default=3)
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    servers = {name: path.resolve() for name, path in (("etcd", options.etcd), ("Cairn", options.cairn)) if path}
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"there is no row {min(unknown)}; choose from {', '.join(ROWS)}")
    if missing := [path for path in servers.values() if not path.is_file()]:
        parser.error(f"{missing[0]} is not a file")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    isolate()
    # The members are stopped as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    table = [f"| Fault | Measure | {' | '.join(servers)} |", "|---" * (2 + len(servers)) + "|"]
    for name in options.rows or ROWS:
        row = ROWS[name]
        rounds = [[run(path, options.members, row) for path in servers.values()] for _ in range(options.rounds)]
        for measure in row.measures:
            cells = [cell(list(map(measure, runs))) for runs in zip(*rounds, strict=True)]
            table.append(f"| {row.title} (`{name}`) | {measure.__doc__} | {' | '.join(cells)} |")
    print(*table, sep="\n")
