"""What the suites share: the report of parts that cannot run, a network namespace, ports, waiting, and servers.

A suite exits with 0 only if everything that was requested has run and passed. For each part that lacks a tool or a privilege, it
prints `SKIPPED: REASON`, and unless another part fails, it exits with 77. Suites in shell do the same.
"""

import contextlib
import http.client
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn, TypeVar

Result = TypeVar("Result")
ROOT = pathlib.Path(__file__).resolve().parents[3]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache") / "cairn"
# The words before the name of a command of this package, and the command line of this process.
LAUNCH = [sys.executable, str(ROOT / "tests/launch")]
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


def output(*command: str | pathlib.Path, given: str = "") -> str:
    """The standard output of a command that must succeed."""
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=HUNG, check=False)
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


def member_flags(name: str, data: pathlib.Path, clients: str, peer: str = "") -> list[str]:
    """The flags of a member of Cairn or etcd with these URLs. Without `peer`, it is the only member."""
    flags = [f"--name={name}", f"--data-dir={data}"]
    flags += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
    if not peer:
        peer = f"http://127.0.0.1:{free_port()}"
        flags.append(f"--initial-cluster={name}={peer}")
    return [*flags, f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]


class Process:
    """A server that is started at once, and appends its output to a log. It can be started again."""

    def __init__(
        self,
        command: Sequence[str | pathlib.Path],
        log: pathlib.Path,
        is_ready: Callable[[], object] | None = None,
        *,
        cwd: pathlib.Path | None = None,
        environment: Mapping[str, str] | None = None,
        has_own_session: bool = False,
    ) -> None:
        """Without `is_ready`, it is ready when it logs so, as a member does."""
        self.command, self.log = list(map(str, command)), log
        self.is_ready = is_ready or (lambda: "ready to serve client requests" in self.output())
        self.cwd, self.environment, self.has_own_session = cwd, environment, has_own_session
        self.cpu_seconds = self.peak_megabytes = 0.0
        self.stopped: subprocess.Popen[bytes] | None = None
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.offset = log.tell()
            self.child = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.cwd,
                env=self.environment,
                start_new_session=self.has_own_session,
            )

    def output(self) -> str:
        """What it has logged since its last start."""
        return self.log.read_bytes()[self.offset :].decode(errors="replace")

    def wait_until_ready(self, seconds: float = HUNG) -> None:
        """Kills a process that does not become ready."""
        with contextlib.suppress(RuntimeError):
            until("it is ready", lambda: not self.runs() or self.is_ready(), seconds)
            if self.runs():
                return
        self.kill()
        raise RuntimeError(f"{self.log.stem} does not start:\n{self.output()[-2_000:]}")

    def runs(self) -> bool:
        return self.child.poll() is None

    def has_crashed(self) -> bool:
        """Whether it has exited without `stop`."""
        child = self.child
        return child.poll() is not None and child is not self.stopped

    def stop(self, how: signal.Signals = signal.SIGTERM, seconds: float = HUNG) -> None:
        self.stopped = self.child
        self.child.send_signal(how)
        self.child.wait(seconds)

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def restart(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.account()
        self.stop(how)
        self.start()
        self.wait_until_ready()

    def account(self) -> None:
        """Adds the use of the running process. Call it once, before that ends."""
        # A process that has crashed has none, and its clients report that.
        with contextlib.suppress(OSError):
            ticks = pathlib.Path(f"/proc/{self.child.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
            self.cpu_seconds += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        self.peak_megabytes = max(self.peak_megabytes, self.peak_bytes() / 1e6)

    def peak_bytes(self) -> int:
        """The highest resident memory of the running process."""
        return self.memory("VmHWM")

    def memory(self, *fields: str) -> int:
        """The sum of these fields of /proc/PID/status in bytes, or 0 if it has exited."""
        with contextlib.suppress(OSError):
            status = pathlib.Path(f"/proc/{self.child.pid}/status").read_text()
            sizes = re.findall(r"^(\w+):\s*(\d+) kB", status, re.MULTILINE)
            return sum(int(size) * 1024 for field, size in sizes if field in fields)
        return 0
