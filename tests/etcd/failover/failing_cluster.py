"""Three members in network namespaces, one of which fails, with a replica and a second cluster."""

import base64
import json
import os
import pathlib
import signal
from collections.abc import Sequence
from typing import Any

from tests.common.members import Cluster, Member, fetch
from tests.common.namespaces import HOST, Fault, Network
from tests.common.suite import eventually, until

# A client notices the first three at once, and the others only by silence. An isolated member still reaches its clients.
FAULTS = ("stopped", "killed", "restarting", "frozen", "dropped", "isolated")
SILENT = FAULTS[3:]


def ask(endpoint: str, path: str, **fields: object) -> Any:
    """Calls the JSON gateway. Keys and values are bytes."""
    return json.loads(fetch(f"http://{endpoint}", f"/v3/{path}", fields, seconds=15))


def put(endpoint: str, key: str, value: str = "v") -> None:
    eventually(lambda: ask(endpoint, "kv/put", key=key.encode(), value=value.encode()))


def keys(endpoint: str, prefix: str) -> list[str]:
    """The keys below a prefix that ends with a slash, without it."""
    first, end = prefix.encode(), f"{prefix[:-1]}0".encode()
    pairs = eventually(lambda: ask(endpoint, "kv/range", key=first, range_end=end)).get("kvs", [])
    return [base64.b64decode(pair["key"]).decode().removeprefix(prefix) for pair in pairs]


class FailingCluster(Cluster):
    def __init__(self, binary: str, folder: pathlib.Path, network: Network, places: Sequence[int]) -> None:
        environment = {"PATH": os.environ["PATH"], "ETCD_CLUSTER_SECRET": os.urandom(32).hex()}
        super().__init__(folder, binary, "--heartbeat-interval=200", "--election-timeout=2000", environment=environment)
        self.network, self.places = network, places
        hosts = {place: f"http://{network.address(place)}" for place in places}
        self.voters = [
            Member(self, f"m{at}", f"{host}:2379", f"{host}:2380", network.inside(place))
            for at, (place, host) in enumerate(hosts.items())
        ]
        self.endpoints = [member.address for member in self.voters]
        self.other, self.replica = (Member(self, name).address for name in ("other", "replica"))

    def start_all(self) -> None:
        self.found(self.voters)
        self.members["other"].serve()
        self.members["replica"].launch(f"--replica-of={','.join(one.peer for one in self.voters)}").wait_until_ready()
        self.callback(self.connect, [HOST, *self.places], self.places, True)

    def leads(self, at: int) -> bool:
        return eventually(self.voters[at].leads)

    def connect(self, some: Sequence[int], others: Sequence[int], passes: bool) -> None:
        with self.network.lock:
            for place in some:
                self.network.between(place, others, Fault(cut=not passes))

    def admit_clients(self, members: Sequence[int]) -> None:
        """Lets clients reach only these members. Waits until those that were dialling them have connected."""
        for at, place in enumerate(self.places):
            self.connect([HOST], [place], at in members)
        # The remote address of a socket in the state SYN_SENT, as the kernel prints it.
        addresses = [bytes(map(int, self.network.address(self.places[at]).split("."))) for at in members]
        dialling = [f"{address[::-1].hex().upper()}:{2379:04X} 02" for address in addresses]
        sockets = pathlib.Path("/proc/self/net/tcp")
        until("all clients have connected", lambda: not any(one in sockets.read_text() for one in dialling))

    def fail(self, at: int, fault: str) -> None:
        member = self.voters[at]
        if fault == "frozen":
            member.child.send_signal(signal.SIGSTOP)
        elif fault in SILENT:
            self.connect([self.places[at]], [*self.places, *([HOST] if fault == "dropped" else [])], False)
        elif fault == "restarting":
            for each in self.voters[at:] + self.voters[:at]:
                each.restart()
        else:
            member.stop(signal.SIGTERM if fault == "stopped" else signal.SIGKILL)

    def heal(self, at: int) -> None:
        member = self.voters[at]
        self.connect([self.places[at]], [HOST, *self.places], True)
        if member.runs():
            member.child.send_signal(signal.SIGCONT)
        else:
            member.start()
            member.wait_until_ready()
