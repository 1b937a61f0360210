"""Runs the clients beside one member in one state, and counts what goes wrong in each cell.

A cell has a library, the time at which its client connected, an operation, and whether that requires a leader. Each library has a
program, clients.go or grpcio_clients.py. It reads one command per line, and responds to each with all its records so far:

  connect  The old clients connect to `first`, and open their watches, renewals and waits for a lock there.
  add      The new clients connect. The sick member is their first endpoint.
  call     The new clients open their streams, and each cell of both kinds of clients makes `calls` calls, one at a time.
           A patient cell makes at most one call for each member that its client uses, and none after a slow one.
  report   Nothing happens.
"""

import collections
import contextlib
import itertools
import json
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

from tests.common.members import fetch
from tests.common.suite import LAUNCH, NOT_YET, until
from tests.etcd.sick_member.scene import ELECTION, Scene
from tests.etcd.sick_member.states import State

# A member notices within two election timeouts that it has no leader, and etcd then ends streams within four more.
SETTLED = 6 * ELECTION
# A call that is held for an election timeout misses its deadline.
DEADLINE = 0.9 * ELECTION
# A patient call outlasts a member's own timeout of five seconds and two election timeouts, so its client can repeat it elsewhere.
PATIENT_DEADLINE = 5 + 3 * ELECTION
# The TTL of an old client's lease leaves it the time to move. Both leases can expire before the end.
OLD_TTL, NEW_TTL = 10 * ELECTION, 4 * ELECTION
# Go's client uses its members in turn, so each of them gets two of the calls.
CALLS = 6
# The seconds between the calls of a cell. They are closer while a member stops, so that some meet the stop.
INTERVAL, BRIEF_INTERVAL = 2, 0.4
# A run has no result if a healthy member needs so many seconds for a serializable read, which only a busy machine causes.
BUSY = DEADLINE / 3
GATES = [f"gates/{library}-{flag}/holder" for library in ("go", "grpcio") for flag in ("any", "leader")]

Record = dict[str, Any]
# By cell, the number of each outcome but success, and an error as an example.
Counts = dict[str, dict[str, int]]
Errors = dict[str, str]


class Clients:
    """The programs of both libraries."""

    def __init__(self, scene: Scene, go: str) -> None:
        endpoints = [member.address for member in reversed(scene.all)]
        settings = {"endpoints": endpoints, "deadline": DEADLINE, "patientDeadline": PATIENT_DEADLINE}
        self.children = {}
        for library, command in {"go": [go], "grpcio": [*LAUNCH, "grpcio-clients"]}.items():
            child = subprocess.Popen([*command, json.dumps(settings)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self.children[library] = scene.enter_context(child)
            scene.callback(child.kill)

    def send(self, command: str, **fields: object) -> None:
        for child in self.children.values():
            assert child.stdin
            child.stdin.write(json.dumps({"command": command, **fields}).encode() + b"\n")
            child.stdin.flush()

    def receive(self) -> list[Record]:
        records = []
        for library, child in self.children.items():
            if not (line := child.stdout and child.stdout.readline()):
                raise RuntimeError(f"the client {library} has exited")
            records += [{**record, "library": library} for record in json.loads(line)]
        return records

    def run(self, command: str, **fields: object) -> list[Record]:
        self.send(command, **fields)
        return self.receive()


@contextlib.contextmanager
def repeating(scene: Scene, rpc: str, requests: Iterator[object]) -> Iterator[list[float]]:
    """Sends a request each second to a healthy member. Yields the seconds by which each has delayed the next."""
    stop, delays = threading.Event(), []

    def send() -> None:
        for request in requests:
            due = time.monotonic() + 1
            with contextlib.suppress(*NOT_YET):
                fetch(scene.healthy.client, f"/v3/{rpc}", request, seconds=ELECTION)
            has_stopped = stop.wait(1)
            delays.append(time.monotonic() - due)
            if has_stopped:
                return

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield delays
    finally:
        stop.set()
        sender.join()


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


def outcome(record: Record, floor: int, revisions: Sequence[int]) -> str:
    """What has gone wrong in a call, a watch or a wait for a lock. `floor` was acknowledged before the calls began."""
    if record["operation"] == "watch":
        expected, received = [one for one in revisions if one >= record["revision"]], record["events"] or []
        if received != expected[: len(received)]:
            return "wrong"
        return "" if received == expected else "failed" if record["error"] else "silent"
    if record["error"]:
        return "failed"
    if not record["done"]:
        return "silent"
    if record["operation"] in ("get", "patient-get", "serializable") and record["revision"] < floor:
        return "stale" if record["operation"] == "serializable" else "wrong"
    return ""


def lease_outcome(scene: Scene, record: Record) -> str:
    """A lease that is no longer renewed counts as lost before it expires, since a new leader of etcd extends it once."""
    if not record["lease"]:
        return "failed"
    lease = scene.ask("lease/timetolive", ID=record["lease"])
    return "lost" if record["error"] or 3 * int(lease.get("TTL", 0)) <= int(lease.get("grantedTTL", 0)) else ""


def experience(scene: Scene, state: State, go: str) -> tuple[Counts, Errors]:
    clients, parts = Clients(scene, go), state.parts(scene)
    first = next(parts)
    assert first
    for gate in GATES:
        scene.ask("kv/put", key=gate.encode())
    # Locks are taken with a lease that outlasts the run.
    lease = int(scene.ask("lease/grant", TTL=3_600)["ID"])
    clients.run("connect", first=first.address, revision=scene.revision(), ttl=OLD_TTL, lease=lease)
    until("the clients wait for their locks", lambda: len(scene.pairs("gates/")) == 2 * len(GATES))
    with repeating(scene, "kv/put", ({"key": f"events/{number}".encode()} for number in itertools.count())):
        if not state.is_brief:
            next(parts)
            time.sleep(SETTLED - ELECTION)
        floor = scene.revision()
        with repeating(scene, "kv/range", itertools.repeat({"key": b"none", "serializable": True})) as delays:
            clients.run("add")
            time.sleep(ELECTION)
            interval = BRIEF_INTERVAL if state.is_brief else INTERVAL
            clients.send("call", revision=floor, ttl=NEW_TTL, calls=CALLS, interval=interval)
            end = time.monotonic() + ELECTION + (OLD_TTL if state.is_brief else NEW_TTL)
            if state.is_brief:
                time.sleep(1)
                next(parts)
            clients.receive()
            sleep_until(end)
    if max(delays) > BUSY:
        raise RuntimeError(f"the machine is too busy: a read at a healthy member has lasted {max(delays):.1f} s")
    for gate in GATES:
        # The alarm CORRUPT refuses this.
        with contextlib.suppress(RuntimeError):
            scene.healthy.call("kv/deleterange", key=gate.encode())
    revisions = sorted(int(pair["mod_revision"]) for pair in scene.pairs("events/"))
    time.sleep(ELECTION)
    counts: Counts = collections.defaultdict(collections.Counter)
    errors: Errors = {}
    for record in clients.run("report"):
        cell = "{library} {age} {operation} {flag}".format_map(record)
        found = lease_outcome(scene, record) if record["operation"] == "renew" else outcome(record, floor, revisions)
        counts[cell]["tried"] += 1
        if found:
            counts[cell][found] += 1
            errors[cell] = record["error"]
    next(parts, None)
    return counts, errors
