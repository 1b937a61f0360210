"""Three members of etcd or Cairn in network namespaces, and the means to put one of them into a bad state."""

import contextlib
import json
import os
import pathlib
import re
import time
from collections.abc import Iterator
from typing import Any

from tests.common.members import Cluster, Member, fetch, initial_cluster
from tests.common.namespaces import HOST, Fault, Network
from tests.common.suite import eventually, until

# The election timeout in seconds, from which all other times follow. It is three times the default, for busy machines.
ELECTION = 3
# The place of the sick member on the switch.
SICK = 3
# The bytes per second of a slow connection, and the seconds that its queue holds.
SLOW_RATE, SLOW_QUEUE = 30_000, 1
# The sick member needs more than two minutes to receive this many values over a slow connection.
BALLAST_VALUES, BALLAST_BYTES = 40, 100_000


class Switch(Network):
    """Can slow down what the sick member receives from its peers. Each connection has its own queue, so heartbeats pass."""

    mtu = 4_000

    def __init__(self) -> None:
        self.is_slow = False
        self.free_at: dict[bytes, float] = {}
        super().__init__(3)

    def fates(self, place: int, frame: bytes) -> Iterator[tuple[int, float]]:
        for to, delay in super().fates(place, frame):
            if not self.is_slow or to != SICK or place == HOST:
                yield to, delay
                continue
            addresses_and_ports, now = frame[26:38], time.monotonic()
            arrival = max(self.free_at.get(addresses_and_ports, now), now) + len(frame) / SLOW_RATE
            if arrival - now <= SLOW_QUEUE:
                self.free_at[addresses_and_ports] = arrival
                yield to, arrival - now


class Scene(Cluster):
    """The members have the places 1 to 3, and their clients run outside. No member runs at first."""

    def __init__(self, folder: pathlib.Path, binary: str, is_cairn: bool) -> None:
        self.is_cairn = is_cairn
        timers = [f"--heartbeat-interval={100 * ELECTION}", f"--election-timeout={1_000 * ELECTION}"]
        environment = {"PATH": os.environ["PATH"], "ETCD_CLUSTER_SECRET": os.urandom(32).hex()}
        # With small segments, Cairn soon drops the entries that a member has missed.
        environment["CAIRN_TEST_WAL_SEGMENT_BYTES"] = "1000000"
        super().__init__(folder, binary, *timers, "--listen-metrics-urls=http://0.0.0.0:2381", environment=environment)
        self.network = self.enter_context(contextlib.closing(Switch()))
        self.all = [self.member_at(place) for place in self.network.members()]
        self.healthy, self.other, self.sick = self.all

    def member_at(self, place: int) -> Member:
        host = f"http://{self.network.address(place)}"
        return Member(self, f"m{place}", f"{host}:2379", f"{host}:2380", self.network.inside(place))

    def place(self, member: Member) -> int:
        return self.all.index(member) + 1

    def start_all(self, *flags: str, leader: Member | None = None) -> None:
        self.found(self.all, *flags)
        self.make_leader(leader or self.healthy)

    def start_healthy(self, *flags: str, with_sick: bool) -> None:
        """Starts the two healthy members, as a cluster of two or of three."""
        for member in self.healthy, self.other:
            member.launch(initial_cluster(self.all if with_sick else self.all[:2]), *flags)
        for member in self.healthy, self.other:
            member.wait_until_ready()

    def make_leader(self, member: Member) -> None:
        def transfer() -> bool:
            for each in self.all:
                if each is not member and each.leads():
                    each.call("maintenance/transfer-leadership", targetID=self.id_of(member))
            return member.leads()

        until(f"{member.name} leads", transfer)

    def id_of(self, member: Member) -> str:
        return str(member.call("maintenance/status")["header"]["member_id"])

    def connect(self, member: Member, *others: Member, passes: bool) -> None:
        """Cuts or restores the links of a member to these peers, or to both."""
        places = [self.place(other) for other in others or self.all]
        with self.network.lock:
            self.network.between(self.place(member), places, Fault(cut=not passes))

    def ask(self, rpc: str, /, **fields: object) -> Any:
        """Calls a healthy member until it succeeds."""
        url = self.healthy.client
        return json.loads(eventually(lambda: fetch(url, f"/v3/{rpc}", fields, seconds=ELECTION)))

    def pairs(self, prefix: str) -> list[dict[str, str]]:
        """The keys below a prefix that ends with a slash."""
        return list(self.ask("kv/range", key=prefix.encode(), range_end=f"{prefix[:-1]}0".encode()).get("kvs", []))

    def revision(self) -> int:
        return int(self.ask("kv/range", key=b"none")["header"]["revision"])

    def write_ballast(self) -> int:
        """Returns the revision after it."""
        for number in range(BALLAST_VALUES):
            self.ask("kv/put", key=f"ballast/{number}".encode(), value=os.urandom(BALLAST_BYTES))
        return self.revision()

    def metric(self, member: Member, name: str) -> float:
        """The sum over its labels. A member that serves no clients has metrics too."""
        page = eventually(lambda: fetch(member.client.replace(":2379", ":2381"), "/metrics"))
        return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", page, re.MULTILINE)))
