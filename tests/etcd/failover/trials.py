"""What each command has to achieve while a member fails.

A trial is a generator, which runs up to a `yield` in each of the phases:

1. It starts its command.
2. It waits until the command has begun its work.
3. The member has just failed.
4. The others have committed a write.
5. The fault has lasted longer than a lease. No more events follow.
6. The member has returned.

It fails by raising `RuntimeError`.
"""

import contextlib
import dataclasses
import fcntl
import os
import signal
import subprocess
from collections.abc import Callable, Iterator

from tests.common.suite import eventually, until
from tests.etcd.failover.failing_cluster import FailingCluster, ask, keys, put

PHASES = 6
EVENTS = "/events/"
# The seconds for a result, beyond those in which pings find a silent member.
LIMIT = 30


class Command:
    """A running etcdctl with its output. It ends with the cluster, and so does its job."""

    def __init__(self, cluster: FailingCluster, name: str, words: list[str]) -> None:
        self.output, self.errors = (cluster.folder / f"{name}.{kind}" for kind in ("out", "err"))
        with self.output.open("wb") as output, self.errors.open("wb") as errors:
            self.child = subprocess.Popen(
                words, stdin=subprocess.PIPE, stdout=output, stderr=errors, text=True, start_new_session=True
            )
        cluster.callback(self.kill)

    def kill(self) -> None:
        if self.child.poll() is None:
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()

    def require(self, what: str, is_so: Callable[[], object]) -> None:
        """Waits for a condition, but not after the command has exited."""
        with contextlib.suppress(RuntimeError):
            until(what, lambda: self.child.poll() is not None or is_so(), LIMIT)
        if not is_so():
            last = self.errors.read_text().splitlines()[-1:]
            raise RuntimeError(f"not true: {what}; exit status {self.child.poll()}, {last}")

    def succeeds(self) -> None:
        self.require("it succeeds", lambda: self.child.poll() == 0)

    def prints(self, text: str) -> None:
        self.require(f"it prints {text}", lambda: text in self.output.read_text())


@dataclasses.dataclass
class Trial:
    cluster: FailingCluster
    # The names of its keys and files begin with it.
    name: str
    program: str
    endpoints: str
    # The endpoints of the member that fails, and of one that does not.
    victim: str
    healthy: str
    ttl: int
    commands: int = 0

    def start(self, *words: str, at: str = "") -> Command:
        self.commands += 1
        flags = [f"--endpoints={at or self.endpoints}", f"--dial-timeout={LIMIT}s", f"--command-timeout={LIMIT}s"]
        return Command(self.cluster, f"{self.name}-{self.commands}", [self.program, *flags, *words])

    def keys(self) -> list[str]:
        return keys(self.healthy, f"{self.name}/")


def lock(trial: Trial) -> Iterator[None]:
    gate = trial.cluster.enter_context((trial.cluster.folder / trial.name).open("w"))
    fcntl.flock(gate, fcntl.LOCK_EX)
    holder = trial.start("lock", f"--ttl={trial.ttl}", trial.name, "flock", gate.name, "true")
    holder.require("it holds the lock", trial.keys)
    waiter = trial.start("lock", f"--ttl={trial.ttl}", trial.name, "true")
    yield
    waiter.require("it waits for the lock", lambda: len(trial.keys()) > 1)
    before = trial.keys()
    yield from [None] * 3
    is_kept = trial.keys() == before
    fcntl.flock(gate, fcntl.LOCK_UN)
    holder.require("both leases are kept", lambda: is_kept)
    holder.succeeds()
    waiter.succeeds()
    waiter.require("the lock is free", lambda: not trial.keys())


def elect(trial: Trial) -> Iterator[None]:
    leader = trial.start("elect", trial.name, "elected")
    yield
    leader.prints("elected")
    yield from [None] * 3
    leader.require("it still leads", trial.keys)
    leader.child.send_signal(signal.SIGINT)
    leader.succeeds()
    leader.require("it has resigned", lambda: not trial.keys())


def observe(trial: Trial) -> Iterator[None]:
    put(trial.victim, f"{trial.name}/1", "before")
    observer = trial.start("elect", "--listen", trial.name)
    yield
    observer.prints("before")
    yield from [None] * 2
    put(trial.healthy, f"{trial.name}/1", "after")
    yield from [None] * 2
    observer.prints("after")


def watch(trial: Trial) -> Iterator[None]:
    watcher = trial.start("watch", "--prefix", "--rev=1", EVENTS)
    yield
    watcher.prints(EVENTS)
    yield from [None] * 3
    expected = [EVENTS + key for key in keys(trial.healthy, EVENTS)]
    watcher.require("it prints each event once", lambda: watcher.output.read_text().splitlines()[1::3] == expected)


def keep_alive(trial: Trial) -> Iterator[None]:
    lease = eventually(lambda: ask(trial.victim, "lease/grant", TTL=trial.ttl))["ID"]
    keeper = trial.start("lease", "keep-alive", f"{int(lease):x}")
    yield
    keeper.prints("keepalived")
    yield from [None] * 3
    left = int(eventually(lambda: ask(trial.healthy, "lease/timetolive", ID=lease)).get("TTL", 0))
    keeper.require("the lease is kept", lambda: left > 0 and keeper.child.poll() is None)


def mirror_from(trial: Trial) -> Iterator[None]:
    other, copy = trial.cluster.other, f"{trial.name}/"
    mirror = trial.start("make-mirror", f"--prefix={EVENTS}", f"--dest-prefix={copy}", other)
    yield
    mirror.require("it has begun", lambda: keys(other, copy))
    yield from [None] * 4
    mirror.require("the copy is complete", lambda: keys(other, copy) == keys(trial.healthy, EVENTS))


def mirror_to(trial: Trial) -> Iterator[None]:
    other, prefix = trial.cluster.other, f"{trial.name}/"
    put(other, f"{prefix}old")
    mirror = trial.start("make-mirror", f"--prefix={prefix}", trial.victim, at=other)
    yield
    mirror.require("it has begun", trial.keys)
    yield from [None] * 2
    ask(other, "kv/deleterange", key=f"{prefix}old".encode())
    put(other, f"{prefix}new")
    yield from [None] * 2
    mirror.require("the copy is complete", lambda: trial.keys() == ["new"])


def typed_txn(trial: Trial) -> Iterator[None]:
    txn = trial.start("txn", "--interactive")
    yield
    txn.prints("compares:")
    yield from [None] * 2
    with contextlib.suppress(BrokenPipeError):
        print(f"\nput {trial.name} v\n\n", file=txn.child.stdin, flush=True)
    yield
    txn.succeeds()


def reads(trial: Trial) -> Iterator[None]:
    yield from [None] * 2
    commands = [trial.start(*line.split()) for line in ("get a", "get --consistency=s a", "lease list", "alarm list")]
    yield from [None] * 2
    for command in commands:
        command.succeeds()


def writes(trial: Trial) -> Iterator[None]:
    """During an election, the outcome of a write is a matter of chance for both programs."""
    yield from [None] * 3
    commands = [trial.start(*line.split()) for line in (f"put {trial.name} v", "del a", "lease grant 5")]
    commands.append(trial.start("lock", trial.name, "true"))
    yield
    for command in commands:
        command.succeeds()
