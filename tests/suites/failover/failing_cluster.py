"""Three members in network namespaces, one of which fails, with a replica and a second cluster."""

import base64
import contextlib
import http.client
import json
import os
import pathlib
import signal
from collections.abc import Sequence
from typing import Any

from suites.common.namespaces import HOST, Fault, Network
from suites.common.suite import Process, eventually, free_port, member_flags, until

# A client notices the first three at once, and the others only by silence. An isolated member still reaches its clients.
FAULTS = ("stopped", "killed", "restarting", "frozen", "dropped", "isolated")
SILENT = FAULTS[3:]


def ask(endpoint: str, path: str, **request: object) -> Any:
    """Calls the JSON gateway. Keys and values are bytes."""
    body = json.dumps(request, default=lambda raw: base64.b64encode(raw).decode())
    with contextlib.closing(http.client.HTTPConnection(endpoint, timeout=15)) as connection:
        connection.request("POST", f"/v3/{path}", body)
        response = connection.getresponse()
        text = response.read()
    if response.status != http.HTTPStatus.OK:
        raise RuntimeError(f"{path}: {text!r}")
    return json.loads(text)


def put(endpoint: str, key: str, value: str = "v") -> None:
    eventually(lambda: ask(endpoint, "kv/put", key=key.encode(), value=value.encode()))


def keys(endpoint: str, prefix: str) -> list[str]:
    """The keys below a prefix that ends with a slash, without it."""
    first, end = prefix.encode(), f"{prefix[:-1]}0".encode()
    pairs = eventually(lambda: ask(endpoint, "kv/range", key=first, range_end=end)).get("kvs", [])
    return [base64.b64decode(pair["key"]).decode().removeprefix(prefix) for pair in pairs]


class Cluster:
    """All its processes end with `stack`."""

    def __init__(
        self, stack: contextlib.ExitStack, binary: str, folder: pathlib.Path, network: Network, places: Sequence[int]
    ) -> None:
        self.stack, self.binary, self.folder, self.network, self.places = stack, binary, folder, network, places
        self.environment = {"PATH": os.environ["PATH"], "ETCD_CLUSTER_SECRET": os.urandom(32).hex()}
        self.endpoints = [f"{network.address(place)}:2379" for place in places]
        peers = [f"http://{network.address(place)}:2380" for place in places]
        initial = "--initial-cluster=" + ",".join(f"m{at}={peer}" for at, peer in enumerate(peers))
        self.members = [
            self.serve(f"m{at}", self.endpoints[at], peers[at], [initial], network.inside(place))
            for at, place in enumerate(places)
        ]
        self.other, self.replica, peer = (f"127.0.0.1:{free_port()}" for _ in range(3))
        other = self.serve("other", self.other, "", [], [])
        replica = self.serve("replica", self.replica, f"http://{peer}", [f"--replica-of={','.join(peers)}"], [])
        for process in (*self.members, other, replica):
            process.wait_until_ready()
        stack.callback(self.connect, [HOST, *places], places, True)

    def run(self, name: str, command: Sequence[str]) -> Process:
        process = Process(command, self.folder / f"{name}.log", environment=self.environment)
        self.stack.callback(process.kill)
        return process

    def serve(self, name: str, endpoint: str, peer: str, flags: list[str], inside: list[str]) -> Process:
        common = member_flags(name, self.folder / name, f"http://{endpoint}", peer)
        timing = ["--heartbeat-interval=200", "--election-timeout=2000"]
        return self.run(name, [*inside, self.binary, *common, *timing, *flags])

    def leads(self, at: int) -> bool:
        status = eventually(lambda: ask(self.endpoints[at], "maintenance/status"))
        return bool(status.get("leader") == status["header"]["member_id"])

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
        member = self.members[at]
        if fault == "frozen":
            member.child.send_signal(signal.SIGSTOP)
        elif fault in SILENT:
            self.connect([self.places[at]], [*self.places, *([HOST] if fault == "dropped" else [])], False)
        elif fault == "restarting":
            for each in self.members[at:] + self.members[:at]:
                each.restart()
        else:
            member.stop(signal.SIGTERM if fault == "stopped" else signal.SIGKILL)

    def heal(self, at: int) -> None:
        member = self.members[at]
        self.connect([self.places[at]], [HOST, *self.places], True)
        if member.runs():
            member.child.send_signal(signal.SIGCONT)
        else:
            member.start()
            member.wait_until_ready()
