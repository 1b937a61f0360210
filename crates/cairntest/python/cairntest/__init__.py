"""Starts a throwaway etcd-compatible cluster for a test, and injects faults into it.

`Cluster` runs `cairn dev`. The cluster stops when it is closed or the test process dies. Every control returns when its
effect is visible, so a test never sleeps. `cairntest.plugin` has the fixtures for pytest.
"""

from __future__ import annotations

import contextlib
import datetime
import http.client
import json
import os
import pathlib
import shutil
import subprocess
import urllib.parse
from typing import Any

__all__ = ["CairnError", "Cluster", "Status", "find_binary"]

# The JSON object with the state of a cluster, and what the last control has done.
Status = dict[str, Any]

# Longer than the time after which the cluster gives up a control, in seconds.
_TIMEOUT = 120


class CairnError(Exception):
    """A cluster did not start, or a control failed."""


def find_binary() -> str:
    """Returns the binary in CAIRN_BIN, or else the one in this package's wheel, or else `cairn` in PATH."""
    bundled = pathlib.Path(__file__).with_name("cairn")
    binary = os.environ.get("CAIRN_BIN") or (str(bundled) if bundled.is_file() else shutil.which("cairn"))
    if not binary:
        raise CairnError("cannot find the cairn binary; set CAIRN_BIN or put cairn in PATH")
    return binary


class Cluster(contextlib.AbstractContextManager["Cluster"]):
    """A running `cairn dev`. A `member` argument is a name such as "m2", or "leader", or "follower"."""

    def __init__(self, members: int = 1, binary: str | os.PathLike[str] | None = None, port: int = 0) -> None:
        """Starts the cluster and waits until it serves. The members listen on free ports, or from `port` on."""
        command = [os.fspath(binary or find_binary()), "dev", f"--members={members}"]
        if port:
            command.append(f"--port={port}")
        try:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        except OSError as error:
            raise CairnError(f"cannot run {command[0]}: {error.strerror}") from error
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        try:
            ready = json.loads(line)
        except ValueError:
            self.close()
            raise CairnError(f"{' '.join(command)} did not become ready; see its standard error") from None
        #: The client URLs of all members.
        self.endpoints: list[str] = ready["endpoints"]
        #: Further client URLs of all members, at which a test reads and writes during a `hold`.
        self.bypass_endpoints: list[str] = ready.get("bypass_endpoints", [])
        #: The client URL of the first member, and its parts.
        self.endpoint: str = self.endpoints[0]
        self.host, number = self.endpoint.removeprefix("http://").split(":")
        self.port = int(number)
        self._control: str = ready["control"].removeprefix("http://")

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the cluster, and waits until its data is removed."""
        # Closing standard input is not enough: a forked child may hold it open.
        with self._process:
            self._process.terminate()

    def control(self, name: str, **parameters: str | int | None) -> Status:
        """Performs any control. Parameters that are None are left out."""
        query = urllib.parse.urlencode({key: value for key, value in parameters.items() if value is not None})
        try:
            with contextlib.closing(http.client.HTTPConnection(self._control, timeout=_TIMEOUT)) as connection:
                connection.request("POST", f"/{name}?{query}")
                status: Status = json.load(connection.getresponse())
        except OSError as error:
            raise CairnError(f"{name}: cannot reach the cluster: {error}") from error
        if "error" in status:
            raise CairnError(f"{name}: {status['error']}")
        return status

    def status(self) -> Status:
        """Returns the current state."""
        return self.control("status")

    def advance(self, seconds: float | datetime.timedelta) -> Status:
        """Advances the lease clock. The keys of expired leases are deleted when this returns."""
        if isinstance(seconds, datetime.timedelta):
            seconds = seconds.total_seconds()
        return self.control("advance", by=f"{seconds:.6f}s")

    def expire(self, key: str) -> Status:
        """Expires the lease of a key, or of the holder of the lock or election with this name. Other leases stay."""
        return self.control("expire", key=key)

    def kill(self, member: str = "leader") -> Status:
        """Stops a member as if it had crashed."""
        return self.control("kill", member=member)

    def restart(self, member: str | None = None) -> Status:
        """Restarts a killed member, by default all."""
        return self.control("restart", member=member)

    def pause(self, member: str = "leader") -> Status:
        """Freezes a member: its connections stay open, and it does not respond."""
        return self.control("pause", member=member)

    def resume(self, member: str | None = None) -> Status:
        """Resumes a paused member, by default all."""
        return self.control("resume", member=member)

    def partition(self, member: str = "leader") -> Status:
        """Disconnects a member from the other members. Clients still reach it."""
        return self.control("partition", member=member)

    def heal(self, member: str | None = None) -> Status:
        """Reconnects a partitioned member, by default all."""
        return self.control("heal", member=member)

    def cut_watches(self) -> Status:
        """Ends all watch streams with the code Unavailable."""
        return self.control("cut-watches")

    def hold(self) -> Status:
        """Ends all watch streams, and makes clients wait, except at the bypass endpoints."""
        return self.control("hold")

    def release(self) -> Status:
        """Serves the clients that were held."""
        return self.control("release")

    def compact(self, revision: int | None = None) -> Status:
        """Compacts the history, by default up to the current revision."""
        return self.control("compact", revision=revision)

    def fill_quota(self) -> Status:
        """Raises the NOSPACE alarm, so that writes fail."""
        return self.control("fill-quota")

    def free_quota(self) -> Status:
        """Clears the NOSPACE alarm."""
        return self.control("free-quota")
