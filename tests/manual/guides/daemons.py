"""Processes that outlive the stand-in that has started them. They log to the machine's journal."""

import contextlib
import os
import pathlib
import select
import signal
import subprocess
from collections.abc import Mapping, Sequence


def pid_file(name: str) -> pathlib.Path:
    return pathlib.Path(f"/run/{name}.pid")


def start(name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> int:
    """Returns a file descriptor that becomes readable when the process exits."""
    with open(pathlib.Path.home().parent / "journal", "ab") as log:
        child = subprocess.Popen(
            command, cwd="/", env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    pid_file(name).write_text(str(child.pid))
    return os.pidfd_open(child.pid)


def find(name: str) -> int | None:
    """The same file descriptor, if the process runs."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        process = os.pidfd_open(int(pid_file(name).read_text()))
        if not select.select([process], [], [], 0)[0]:
            return process
    return None


def stop(name: str) -> None:
    if process := find(name):
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(process, signal.SIGTERM)
        select.select([process], [], [])
