"""Child processes that can all be ended, together with the processes that they have started."""

import contextlib
import dataclasses
import os
import pathlib
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import IO

# The seconds that a process has for its cleanup after SIGINT.
GRACE = 5


class Interrupted(Exception):
    """`interrupt` was called, so nothing is started any more."""


@dataclasses.dataclass
class Exit:
    status: int
    # Seconds, including those of the descendants that were waited for.
    cpu: float


lock = threading.Lock()
running: set[int] = set()
interrupted = threading.Event()


def run(
    command: Sequence[str],
    cwd: pathlib.Path,
    environment: Mapping[str, str],
    stdout: IO[str],
    stderr: IO[str] | None = None,
    limit: float = threading.TIMEOUT_MAX,
) -> Exit:
    """Runs a command in a session of its own. It is ended after `limit` seconds."""
    with lock:
        if interrupted.is_set():
            raise Interrupted
        child = subprocess.Popen(
            command,
            cwd=cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
        )
        running.add(child.pid)

    def expire() -> None:
        print(f"\n{command[0]} is ended, because it has not exited within {limit:.0f} s", file=stdout, flush=True)
        end([child.pid])

    timer = threading.Timer(limit, expire)
    timer.start()
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    timer.cancel()
    timer.join()
    with lock:
        running.remove(child.pid)
    if interrupted.is_set():
        raise Interrupted
    send([child.pid], signal.SIGKILL)
    return Exit(child.returncode, usage.ru_utime + usage.ru_stime)


def interrupt() -> None:
    """Ends all commands."""
    with lock:
        interrupted.set()
        children = list(running)
    end(children)


def end(groups: Iterable[int]) -> None:
    """Sends SIGINT to process groups and to those of their descendants, and SIGKILL to what is left after `GRACE`."""
    groups = with_descendants(groups)
    send(groups, signal.SIGINT)
    deadline = time.monotonic() + GRACE
    while send(groups, 0) and time.monotonic() < deadline:
        time.sleep(0.05)
    send(with_descendants(groups), signal.SIGKILL)


def send(groups: Iterable[int], number: int) -> bool:
    """Sends a signal to process groups. Returns whether one of them exists."""
    exists = False
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
            exists = True
    return exists


def with_descendants(groups: Iterable[int]) -> set[int]:
    """These process groups, and on Linux those that their processes have started, such as a browser's."""
    processes = {}
    for path in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            _, parent, group = (path / "stat").read_bytes().rpartition(b")")[2].split()[:3]
            processes[int(path.name)] = int(parent), int(group)
    started = {(processes[parent][1], group) for parent, group in processes.values() if parent in processes}
    found = set(groups)
    while more := {group for by, group in started if by in found} - found:
        found |= more
    return found
