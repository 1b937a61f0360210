"""Members of Cairn or etcd, and requests to them.

with Cluster(folder, binary) as cluster:
    first, second, third = cluster.found(cluster.add(3), "--snapshot-count=10")
    first.cairn("put", "key", "value")
    second.restart(signal.SIGKILL)
    Member(cluster, "replica").launch(f"--replica-of={third.peer}").wait_until_ready()
"""

import base64
import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import socket
import ssl
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self

from tests.common.processes import Process, Processes
from tests.common.suite import PATIENCE, free_port

# The lines of a server log that explain no failure.
NOISE = re.compile('"level":"info"|took too long|request stats|invalid auth token|secret file is world-readable')


def local_url(scheme: str = "http") -> str:
    return f"{scheme}://127.0.0.1:{free_port()}"


def request(
    method: str,
    url: str,
    path: str,
    body: object = None,
    headers: Mapping[str, str] | None = None,
    *,
    tls: ssl.SSLContext | None = None,
    seconds: float = PATIENCE,
) -> tuple[int, str]:
    """The status and the text of a response. The body is sent as JSON, with its bytes in base64. It is never repeated."""
    scheme, _, address = url.partition("://")
    to = (
        http.client.HTTPSConnection(address, timeout=seconds, context=tls)
        if scheme == "https"
        else http.client.HTTPConnection(address, timeout=seconds)
    )
    with contextlib.closing(to):
        if scheme == "unix":
            to.sock = socket.socket(socket.AF_UNIX)
            to.sock.settimeout(seconds)
            to.sock.connect(address)
        text = None if body is None else json.dumps(body, default=lambda raw: base64.b64encode(raw).decode())
        to.request(method, path, text, headers or {})
        response = to.getresponse()
        return response.status, response.read().decode(errors="replace")


def fetch(url: str, path: str, body: object = None, seconds: float = PATIENCE) -> str:
    """The text of a response that must be a success."""
    status, text = request("GET" if body is None else "POST", url, path, body, seconds=seconds)
    if status != http.HTTPStatus.OK:
        raise RuntimeError(f"{url}{path}: {status} {text}")
    return text


def member_flags(name: str, data: pathlib.Path, clients: str, peer: str) -> list[str]:
    return [
        *(f"--name={name}", f"--data-dir={data}"),
        *(f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"),
        *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
    ]


def initial_cluster(members: Iterable["Member"]) -> str:
    return "--initial-cluster=" + ",".join(f"{member.name}={member.peer}" for member in members)


def absolute(path: str | pathlib.Path) -> str:
    """A program of PATH or of this working directory, as a process with another one finds it."""
    return os.path.abspath(shutil.which(path) or path)


class Cluster(Processes):
    """Members and replicas of one binary, and the processes around them."""

    def __init__(
        self,
        folder: pathlib.Path,
        binary: str | pathlib.Path,
        *flags: str,
        inside: Sequence[str] = (),
        cwd: pathlib.Path | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Every member gets `flags`."""
        super().__init__(folder, inside, cwd=cwd, environment=environment)
        self.binary, self.flags = absolute(binary), flags
        self.members: dict[str, Member] = {}
        # The binary of Cairn that runs commands, and their flags beside the endpoints.
        self.client = self.binary
        self.client_flags: list[str] = []

    def add(self, count: int, scheme: str = "http") -> list["Member"]:
        """The members m1, m2 and so on, on loopback."""
        return [Member(self, f"m{number}", local_url(scheme), local_url(scheme)) for number in range(1, count + 1)]

    def found(self, members: Sequence["Member"], *flags: str) -> Sequence["Member"]:
        """Launches these as the initial cluster, and waits until they serve."""
        for member in members:
            member.launch(initial_cluster(members), *flags)
        for member in members:
            member.wait_until_ready()
        return members

    def cairn(self, *words: str, at: Iterable["Member"] = (), stdin: str = "") -> str:
        """The output of a command at these members, or at all."""
        endpoints = ",".join(member.client for member in at or self.members.values())
        return self.run(self.client, *words, f"--endpoints={endpoints}", *self.client_flags, stdin=stdin)


class Member(Process):
    """A name, a data directory and URLs, which stay the same over all launches. It does not run before the first."""

    def __init__(
        self, cluster: Cluster, name: str = "default", client: str = "", peer: str = "", inside: Sequence[str] = ()
    ) -> None:
        super().__init__([], cluster.folder / f"{name}.log", cwd=cluster.cwd, environment=cluster.environment)
        self.cluster, self.name, self.inside, self.data = cluster, name, inside, cluster.folder / name
        self.client, self.peer = client or local_url(), peer or local_url()
        # The URL for `get` and `call`, which do not use TLS. The member also listens there.
        self.plain = self.client
        cluster.members[name] = self

    @property
    def address(self) -> str:
        return self.client.partition("://")[2]

    def flags(self) -> list[str]:
        return member_flags(self.name, self.data, ",".join(dict.fromkeys([self.plain, self.client])), self.peer)

    def restore_flags(self) -> list[str]:
        """With these, a restore creates it as the only member."""
        own = [flag for flag in self.flags() if flag.startswith(("--name", "--data-dir", "--initial"))]
        return [*own, initial_cluster([self])]

    def launch(self, *flags: str, binary: str = "") -> Self:
        """Starts it with a new command line, without waiting. `start` and `restart` repeat that line."""
        line = [absolute(binary or self.cluster.binary), *self.flags(), *self.cluster.flags, *flags]
        self.command = [*self.cluster.inside, *self.inside, *line]
        self.start()
        self.cluster.adopt(self.name, self)
        return self

    def serve(self, *flags: str, binary: str = "") -> Self:
        """Launches it as the only member, and waits until it serves."""
        self.launch(initial_cluster([self]), *flags, binary=binary).wait_until_ready()
        return self

    def cairn(self, *words: str, stdin: str = "") -> str:
        return self.cluster.cairn(*words, at=[self], stdin=stdin)

    def get(self, path: str) -> str:
        return fetch(self.plain, path)

    def call(self, rpc: str, /, **fields: object) -> Any:
        """Calls the JSON gateway."""
        return json.loads(fetch(self.plain, f"/v3/{rpc}", fields))

    def is_healthy(self) -> bool:
        return bool(self.get("/health"))

    def leads(self) -> bool:
        status = self.call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])

    def hash(self, revision: int = 0) -> tuple[int, int]:
        """A revision, by default the current one, and the hash of the keys up to there."""
        [response] = json.loads(self.cairn("ctl", "endpoint", "hashkv", f"--rev={revision}", "--write-out=json"))
        return int(response["HashKV"]["hash_revision"]), int(response["HashKV"]["hash"])
