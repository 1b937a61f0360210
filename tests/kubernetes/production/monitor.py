"""Watches the servers from outside: their memory as a container runtime does, their disks, and their metrics."""

import collections
import contextlib
import http.client
import math
import os
import pathlib
import re
import threading
import time
from collections.abc import Callable, Iterable

from tests.kubernetes.production import heap
from tests.kubernetes.production.deployment import HOSTS, MEMBERS, MIB, Deployment
from tests.kubernetes.production.leaks import Sample

JOBS = ["flush", "compaction", "hash", "scrub", "defragmentation", "snapshot", "backup", "drill", "pruning"]
REVISION = "etcd_debugging_mvcc_current_revision"
STARTED = "process_start_time_seconds"
SAVED = "cairn_compression_saved_bytes"
DRILLED = re.compile(r'the restore drill succeeded.*"revision":(\d+)')
# The metrics that must stay zero, each with its criterion.
ALERTS = {
    "cairn_history_short": "history",
    "cairn_background_skipped": "jobs",
    "cairn_backup_failures": "backups",
    "cairn_backup_drill_failures": "backups",
    "cairn_backup_gaps_total": "backups",
    "cairn_backup_retention_failing": "backups",
    "cairn_server_data_damaged": "data",
    "cairn_repair_active": "data",
    "etcd_debugging_server_alarms": "data",
}


class Monitor:
    """Also collects the failures of the whole run, by criterion."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.began = time.monotonic()
        self.failures: dict[str, list[str]] = collections.defaultdict(list)
        # Bytes by server: the peak of the memory, and the present use of the disk and its peak.
        self.memory: dict[str, int] = {}
        self.disk: dict[str, int] = {}
        self.peak_disk: dict[str, int] = {}
        # The samples of `record`, by server: those of this run, and of earlier ones on the same data.
        self.series: dict[str, list[Sample]] = {name: [] for name in HOSTS}
        self.earlier: dict[str, list[Sample]] = {name: [] for name in HOSTS}
        # The last metrics by server and process ID, so that a restart loses no count.
        self.samples: dict[tuple[str, int], dict[str, float]] = {}
        self.baseline: dict[tuple[str, int], dict[str, float]] = {}
        # The revision at `count_from_now`, the highest one that a drill has restored, and the largest age of the backups.
        self.filled = self.drilled = 0
        self.backup_lag = 0.0
        self.stopped = threading.Event()
        self.threads: list[threading.Thread] = []
        self.every(0.25, self.enforce_memory)
        self.every(1, self.measure_disks)

    def log(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self.began), 60)
        print(f"{minutes:2}:{seconds:02} {text}", flush=True)

    def fail(self, criterion: str, what: str) -> None:
        if what not in self.failures[criterion]:
            self.failures[criterion].append(what)
            self.log(f"WRONG at {time.strftime('%T UTC', time.gmtime())}: {what}")

    def every(self, seconds: float, step: Callable[[], None]) -> None:
        def repeat() -> None:
            try:
                while not self.stopped.wait(seconds):
                    step()
            except Exception as error:
                self.fail("steps", f"{step.__name__}: {error!r}")
                raise

        self.threads.append(threading.Thread(target=repeat, daemon=True))
        self.threads[-1].start()

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def enforce_memory(self) -> None:
        """The kernel records the peak, so none is missed between two calls."""
        for name, process in list(self.deployment.processes.items()):
            peak = process.peak_bytes()
            self.memory[name] = max(self.memory.get(name, 0), peak)
            if peak > self.deployment.container:
                process.kill()
                self.fail("alive", f"{name} is killed at {peak // MIB} MiB")
            elif process.has_crashed():
                self.fail("alive", f"{name} has exited with status {process.child.returncode}")

    def record(self, path: pathlib.Path, interval: int, warm_up: int) -> None:
        """Begins to append the samples for leaks.py to a file, except in the first seconds of each process."""
        for name, *figures in map(str.split, path.read_text().splitlines() if path.exists() else []):
            self.earlier[name].append(Sample(*map(int, figures)))

        def sample() -> None:
            for name, process in self.deployment.processes.items():
                # It may be restarting.
                with contextlib.suppress(OSError, http.client.HTTPException), path.open("a") as file:
                    pid = process.child.pid
                    metrics = self.samples[name, pid] = self.deployment.metrics(name)
                    if metrics.get(STARTED, math.inf) <= time.time() - warm_up:
                        self.series[name].append(Sample(self.requests(name), heap.live_bytes(pid), self.disk[name]))
                        print(name, *self.series[name][-1], sep="\t", file=file)

        self.every(interval, sample)

    def requests(self, server: str) -> int:
        """Over all its processes and runs."""
        own = [pair for (name, _), sample in list(self.samples.items()) if name == server for pair in sample.items()]
        before = self.earlier[server][-1].requests if self.earlier[server] else 0
        return before + int(sum(value for series, value in own if series.startswith("grpc_server_started_total")))

    def measure_disks(self) -> None:
        for name, process in list(self.deployment.processes.items()):
            self.disk[name] = allocated(self.deployment.data / name, process.child.pid)
            self.peak_disk[name] = max(self.peak_disk.get(name, 0), self.disk[name])

    def scrape(self) -> None:
        for name, process in self.deployment.processes.items():
            child = process.child
            try:
                sample = self.samples[name, child.pid] = self.deployment.metrics(name)
            except (OSError, http.client.HTTPException) as error:
                if child.poll() is None:
                    self.fail("requests", f"/metrics of {name}: {error}")
                continue
            if newest := sample.get("cairn_backup_newest_timestamp_seconds"):
                # The time between two runs on the same data does not count.
                self.backup_lag = max(self.backup_lag, min(time.time() - newest, time.monotonic() - self.began))
                drills = DRILLED.findall(process.log.read_text(errors="replace"))
                self.drilled = max([self.drilled, *map(int, drills)])
            for series, value in sample.items():
                if value and (criterion := ALERTS.get(series.partition("{")[0])):
                    self.fail(criterion, f"{name} reports {series}")

    def count_from_now(self) -> None:
        self.scrape()
        self.baseline = dict(self.samples)
        self.filled = self.highest(REVISION)

    def has_drilled_all(self) -> bool:
        """While the backups are behind, a drill restores only a part of the data."""
        return self.drilled >= self.filled > 0

    def runs(self) -> dict[str, int]:
        """The runs on all members since `count_from_now`, of each job that they export."""
        runs: dict[str, int] = {}
        for (name, pid), sample in list(self.samples.items()):
            before = self.baseline.get((name, pid), {})
            for job in JOBS:
                series = f'cairn_background_runs_total{{kind="{job}"}}'
                if name in MEMBERS and series in sample:
                    runs[job] = runs.get(job, 0) + int(sample[series] - before.get(series, 0))
        return runs

    def highest(self, series: str) -> int:
        """The highest value among the members."""
        values = [sample.get(series, 0) for (name, _), sample in list(self.samples.items()) if name in MEMBERS]
        return int(max(values, default=0))


def allocated(folder: pathlib.Path, pid: int) -> int:
    """The bytes on disk below a folder, including deleted files that the process keeps open."""
    paths = [os.path.join(parent, name) for parent, _, names in os.walk(folder) for name in names]
    blocks = {}
    for path in [*paths, *open_files(folder, pid)]:
        with contextlib.suppress(OSError):
            status = os.stat(path)
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def open_files(folder: pathlib.Path, pid: int) -> Iterable[str]:
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                if os.readlink(entry).startswith(f"{folder}/"):
                    yield entry.path
