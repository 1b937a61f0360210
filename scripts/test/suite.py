"""What the suites share: the report of parts that cannot run, a network namespace, and ports.

A suite exits with 0 only if everything that was requested has run and passed. For each part that lacks a tool or a privilege, it
prints `SKIPPED: REASON`, and unless another part fails, it exits with 77. Suites in shell do the same.
"""

import os
import socket
import subprocess
import sys
from typing import NoReturn

SKIPPED = 77
skipped: list[str] = []
reserved: list[socket.socket] = []


def skip(reason: str) -> None:
    """Reports a part that cannot run here."""
    skipped.append(reason)
    print(f"SKIPPED: {reason}", flush=True)


def expect(is_true: bool, what: str) -> None:
    if not is_true:
        raise RuntimeError(f"not true: {what}")
    print(f"ok: {what}", flush=True)


def finish(failed: bool = False) -> NoReturn:
    sys.exit(1 if failed else SKIPPED if skipped else 0)


def isolate() -> None:
    """Starts this script again in a network namespace of its own, and returns there."""
    # `exec` keeps the process ID, so an inherited variable does not count.
    if os.environ.get("CAIRN_TEST_ISOLATED") == str(os.getpid()):
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return
    if subprocess.run(["unshare", "--net", "true"], check=False).returncode != 0:
        skip("a network namespace needs root")
        finish()
    os.environ["CAIRN_TEST_ISOLATED"] = str(os.getpid())
    os.execvp("unshare", ["unshare", "--net", sys.executable, "-B", *sys.argv])


def free_port() -> int:
    """A port that stays bound, so that no outgoing connection takes it. A server can still listen on it."""
    probe = socket.socket()
    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    probe.bind(("127.0.0.1", 0))
    reserved.append(probe)
    number: int = probe.getsockname()[1]
    return number
