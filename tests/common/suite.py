"""What the suites share: the report of parts that cannot run, a network namespace, paths, ports and waiting.

A suite exits with 0 only if everything that was requested has run and passed. For each part that lacks a tool or a privilege, it
prints `SKIPPED: REASON`, and unless another part fails, it exits with 77. Suites in shell do the same.
"""

import http.client
import os
import pathlib
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import NoReturn, TypeVar

Result = TypeVar("Result")
ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache") / "cairn"
# The words before the name of a command of this package, and the command line of this process.
LAUNCH = [sys.executable, str(ROOT / "tests/runner/launch")]
THIS_COMMAND = [sys.executable, *sys.orig_argv[1:]]
# The seconds for which a test waits for a condition, and after which the start or the stop of a server counts as hung.
PATIENCE = 120
HUNG = 300
# What a request or a command raises if it comes too early.
NOT_YET = (RuntimeError, OSError, http.client.HTTPException, subprocess.CalledProcessError)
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


def output(
    *command: str | pathlib.Path, given: str = "", cwd: pathlib.Path | None = None, seconds: float = HUNG
) -> str:
    """The standard output of a command that must succeed."""
    done = subprocess.run(command, cwd=cwd, input=given, capture_output=True, text=True, timeout=seconds, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}")
    return done.stdout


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
    os.execvp("unshare", ["unshare", "--net", *THIS_COMMAND])


def free_port() -> int:
    """A port that stays bound, so that no outgoing connection takes it. A server can still listen on it."""
    probe = socket.socket()
    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    probe.bind(("127.0.0.1", 0))
    reserved.append(probe)
    number: int = probe.getsockname()[1]
    return number


def eventually(attempt: Callable[[], Result], while_told: str = "", seconds: float = PATIENCE) -> Result:
    """Repeats an attempt while it raises an error that contains `while_told`. Raises the last one after `seconds`."""
    began = time.monotonic()
    while True:
        try:
            return attempt()
        except NOT_YET as error:
            waited = time.monotonic() - began
            if while_told not in str(error) or waited > seconds:
                raise
        # Many attempts start a process, so a long wait makes them rarely.
        time.sleep(min(0.05 + waited / 10, 0.5))


def until(what: str, is_so: Callable[[], object], seconds: float = PATIENCE) -> None:
    """Waits for a result that counts as true."""

    def attempt() -> None:
        if not is_so():
            raise RuntimeError("it is false")

    try:
        eventually(attempt, seconds=seconds)
    except NOT_YET as error:
        raise RuntimeError(f"not true after {seconds} s: {what} ({error})") from error
