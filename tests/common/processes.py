"""Processes that serve, with their logs and their end."""

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence

from tests.common.suite import HUNG, PATIENCE, output, until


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
        """Without `is_ready`, it is ready when it logs so, as a member does. An empty command is not started."""
        self.command, self.log = list(map(str, command)), log
        self.is_ready = is_ready or (lambda: "ready to serve client requests" in self.output())
        self.cwd, self.environment, self.has_own_session = cwd, environment, has_own_session
        self.cpu_seconds = self.peak_megabytes = 0.0
        self.stopped: subprocess.Popen[bytes] | None = None
        if command:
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


class Processes(contextlib.ExitStack):
    """Processes with their logs in `folder`. Leaving the `with` block kills them, and an error also prints the ends of the logs."""

    def __init__(
        self,
        folder: pathlib.Path,
        inside: Sequence[str] = (),
        *,
        cwd: pathlib.Path | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """`inside` precedes each command line. `cwd` is `folder` by default. `environment` does not apply to `run`."""
        super().__init__()
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.inside, self.cwd, self.environment = folder.absolute(), inside, cwd or folder, environment
        self.started: list[Process] = []
        # The last one of each name.
        self.processes: dict[str, Process] = {}

    def start(self, name: str, *command: str | pathlib.Path, is_ready: Callable[[], object] | None = None) -> Process:
        log = self.folder / f"{name}.log"
        process = Process([*self.inside, *command], log, is_ready, cwd=self.cwd, environment=self.environment)
        self.adopt(name, process)
        return process

    def adopt(self, name: str, process: Process) -> None:
        def end(_: object, error: BaseException | None, __: object) -> None:
            process.kill()
            if isinstance(error, Exception):
                print(f"--- {name}", *process.output().splitlines()[-10:], sep="\n", file=sys.stderr)

        self.processes[name] = process
        if process not in self.started:
            self.started.append(process)
            self.push(end)

    def log(self, name: str) -> str:
        return self.processes[name].output()

    def run(self, *command: str | pathlib.Path, stdin: str = "") -> str:
        return output(*self.inside, *command, given=stdin, cwd=self.cwd, seconds=4 * PATIENCE)

    def usage(self) -> str:
        """The CPU time and the peak memory of all processes together. Call it once, at the end."""
        for process in self.started:
            process.account()
        cpu = sum(process.cpu_seconds for process in self.started)
        return f"CPU {cpu:5.2f} s, {sum(process.peak_megabytes for process in self.started):4.0f} MB"
