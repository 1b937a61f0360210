"""Measures restores, each until the new member has counted its keys. Prints a table for each shape of data.

`pods` has 100,000 values of 10 kB, and `small` 2 million of 200 bytes. `hour` has 100,000 of 1 kB, and increments with an hour of
500 updates per second and a compaction every five minutes; its restore goes to the state with the longest replay.
Values compress to about a half. The peak memory is that of the command.
The searches run `cairn log` on the same backups: for the deletions of a namespace, of which there are none, and for the ten newest changes.
The exit code is 1 if a target is missed. The targets for time apply without --scale and --cold.
"""

import argparse
import base64
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import random
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.common.members import Cluster, Member, initial_cluster
from tests.common.suite import NOT_YET, ROOT

FLAGS = ["--quota-backend-bytes=-1", "--max-txn-ops=500", "--election-timeout=100", "--heartbeat-interval=10"]
ETCD, SNAPSHOT, RESTORE, GET = (
    "`etcdutl snapshot restore`",
    "`cairn snapshot restore`",
    "`cairn restore`",
    "`cairn backup get`",
)
# The most that a restore may write, in sizes of the backups.
MOST_WRITTEN = 1.2
SEARCHES = {
    "`cairn log --namespace shop --deletions`": ["--namespace=shop", "--deletions"],
    "`cairn log --limit 10`": ["--limit=10"],
}
# The longest that a search may take for each full backup, in times of a restore. It may need no more memory.
SLOWEST_SEARCH = 1.5
CLIENTS = 50
PATIENCE = 1_800


class Shape(NamedTuple):
    keys: int
    value_bytes: int
    updates: int
    # The highest ratios to etcd's time.
    targets: dict[str, float]


SHAPES = {
    "pods": Shape(100_000, 10_000, 1, {SNAPSHOT: 0.8, RESTORE: 0.9, GET: 0.6}),
    "small": Shape(2_000_000, 200, 1, {SNAPSHOT: 0.55, RESTORE: 0.6, GET: 0.3}),
    "hour": Shape(100_000, 1_000, 3_600 * 500, {RESTORE: 1.7}),
}


class Cost(NamedTuple):
    seconds: float
    cpu_seconds: float
    written_bytes: float
    peak_bytes: float


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def key(number: int) -> str:
    return f"/registry/{number % 997:03}/{number}"


def response(connection: http.client.HTTPConnection) -> Any:
    found = connection.getresponse()
    body = found.read()
    if found.status != 200:
        raise RuntimeError(body)
    return json.loads(body)


def run(*command: str) -> int:
    """Returns its peak memory in bytes."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr
        errors = process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        sys.exit(f"{' '.join(command)} failed: {errors[-2_000:]}")
    return usage.ru_maxrss * 1024


class Site:
    """A member with its snapshot and its backups."""

    def __init__(self, cluster: Cluster, shape: Shape) -> None:
        self.folder, self.shape, self.member, self.draw = cluster.folder, shape, Member(cluster, "a"), random.Random(1)
        self.snapshot, self.backups = str(self.folder / "snapshot.db"), self.folder / "backups"
        self.backups.mkdir()

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.member.address, timeout=PATIENCE)

    def call(self, method: str, request: object) -> Any:
        with contextlib.closing(self.connect()) as connection:
            connection.request("POST", f"/v3/kv/{method}", json.dumps(request).encode())
            return response(connection)

    @contextlib.contextmanager
    def serving(self, binary: str, keys: int, *flags: str) -> Iterator[Member]:
        server = self.member.launch(initial_cluster([self.member]), *flags, binary=binary)
        count, began = {"key": encoded("/"), "range_end": encoded("0"), "count_only": True}, time.monotonic()
        try:
            found = None
            while found is None and server.runs() and time.monotonic() - began < PATIENCE:
                time.sleep(0.02)
                with contextlib.suppress(*NOT_YET):
                    found = int(self.call("range", count).get("count", 0))
            if found != keys:
                sys.exit(f"{binary} has {found} keys instead of {keys}:\n{server.output()[-2_000:]}")
            yield server
        finally:
            server.kill()

    def put(self, number: int) -> dict[str, str]:
        return {"key": encoded(key(number)), "value": encoded(self.draw.randbytes(self.shape.value_bytes // 2).hex())}

    def update(self) -> None:
        """Writes the updates at full speed, each as an entry of its own."""
        clients, compactable = [self.connect() for _ in range(CLIENTS)], 1
        for first in range(0, self.shape.updates, CLIENTS):
            busy = clients[: self.shape.updates - first]
            for client in busy:
                request = self.put(self.draw.randrange(self.shape.keys))
                client.request("POST", "/v3/kv/put", json.dumps(request).encode())
            revision = max(int(response(client)["header"]["revision"]) for client in busy)
            if (first + CLIENTS) % (300 * 500) == 0:
                self.call("compaction", {"revision": compactable})
                compactable = revision

    def fill(self, cairn: str) -> None:
        keys, batch = self.shape.keys, min(500, 1_000_000 // self.shape.value_bytes)
        client = [cairn, f"--endpoints={self.member.address}", "--command-timeout=30m"]
        with self.serving(cairn, 0, "--unsafe-no-fsync") as server:
            for first in range(0, keys, batch):
                puts = [{"request_put": self.put(number)} for number in range(first, min(first + batch, keys))]
                self.call("txn", {"success": puts})
            server.stop()
        backups = [f"--backup-url=file://{self.backups}", "--backup-schedule=1000d", "--backup-drill-schedule=off"]
        with self.serving(cairn, keys, "--unsafe-no-fsync", *backups) as server:
            run(*client, "backup", "now")
            self.update()
            run(*client, "snapshot", "save", self.snapshot)
            server.stop()
        shutil.rmtree(self.member.data)

    def replay_ends(self) -> list[list[str]]:
        """For each full backup, the flags that select its last state. The longest replay comes first."""
        manifests = (json.loads(path.read_bytes()) for path in self.backups.glob("*/manifest/*.json"))
        fulls = sorted({manifest["full"]["revision"] for manifest in manifests})
        ends = [(end - start, [f"--at={end - 1}"]) for start, end in itertools.pairwise(fulls)]
        ends.append((fulls[0] + self.shape.updates - fulls[-1], []))
        return [flags for _, flags in sorted(ends, reverse=True)]

    def evict(self) -> None:
        """Drops the snapshot and the backups from the page cache."""
        for path in filter(pathlib.Path.is_file, self.folder.rglob("*")):
            with path.open() as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def measure(self, command: list[str], server: str | None, is_cold: bool) -> Cost:
        os.sync()
        if is_cold:
            self.evict()
        before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
        peak = run(*command, *(self.member.restore_flags() if server else []))
        with self.serving(server, self.shape.keys) if server else contextlib.nullcontext():
            seconds = time.monotonic() - began
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        shutil.rmtree(self.member.data, ignore_errors=True)
        (self.folder / "copy").unlink(missing_ok=True)
        cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        return Cost(seconds, cpu, (after.ru_oublock - before.ru_oublock) * 512, peak)


def compare(site: Site, options: argparse.Namespace) -> Iterator[str]:
    """Prints the table, and yields the targets that are missed."""
    url, restore = f"file://{site.backups}", ["snapshot", "restore", site.snapshot]
    # The other shapes have no increments to speak of, and their newest state counts.
    replay_ends = site.replay_ends() if site.shape.updates > CLIENTS else [[]]
    jobs: dict[str, tuple[list[str], str | None]] = {
        "Copy and sync": (["dd", f"if={site.snapshot}", f"of={site.folder}/copy", "bs=1M", "conv=fsync"], None),
        ETCD: ([f"{options.etcd_dir}/etcdutl", *restore], f"{options.etcd_dir}/etcd"),
    }
    for suffix, cairn in [("", options.cairn), (", older", options.older)]:
        if cairn:
            jobs[SNAPSHOT + suffix] = [cairn, *restore], cairn
            jobs[RESTORE + suffix] = [cairn, "restore", url, *replay_ends[0]], cairn
            jobs[GET + suffix] = [cairn, "backup", "get", url, key(2), *replay_ends[0]], None
    for name, flags in SEARCHES.items():
        jobs[name] = [options.cairn, "log", f"--backup-url={url}", *flags], None
    rounds = [{name: site.measure(*job, options.cold) for name, job in jobs.items()} for _ in range(options.rounds)]
    costs = {name: Cost(*map(statistics.median, zip(*(one[name] for one in rounds), strict=True))) for name in jobs}
    full = max(path.stat().st_size for path in site.backups.glob("*/full/*"))
    increments = sum(path.stat().st_size for path in site.backups.rglob("*.log"))
    fulls = sum(path.stat().st_size for path in site.backups.glob("*/full/*"))
    print(f"{site.shape.keys:,} keys; full backups {fulls / 1e6:,.0f} MB, increments {increments / 1e6:,.0f} MB\n")
    print("| | Time, s | Ratio to etcd | CPU time, s | Written, MB | Peak memory, MB |\n|---|---|---|---|---|---|")
    for name, (seconds, cpu, written, peak) in costs.items():
        ratio = seconds / costs[ETCD].seconds
        print(f"| {name} | {seconds:.1f} | {ratio:.2f} | {cpu:.1f} | {written / 1e6:,.0f} | {peak / 1e6:,.0f} |")
        if options.scale == 1 and not options.cold and ratio > site.shape.targets.get(name, ratio):
            yield f"{name} takes more than {site.shape.targets[name]} times as long as etcd"
    for name in SEARCHES:
        if costs[name].seconds > SLOWEST_SEARCH * len(replay_ends) * costs[RESTORE].seconds:
            yield f"{name} takes more than {SLOWEST_SEARCH} times as long as {RESTORE}"
        if costs[name].peak_bytes > costs[RESTORE].peak_bytes:
            yield f"{name} needs more memory than {RESTORE}"
    if costs[RESTORE].written_bytes > MOST_WRITTEN * (full + increments):
        yield f"{RESTORE} writes more than {MOST_WRITTEN} times the data"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="*", default=list(SHAPES))
    parser.add_argument("--cairn", default=str(ROOT / "target/release/cairn"))
    parser.add_argument("--older", help="an earlier Cairn, which gets rows of its own")
    parser.add_argument("--etcd-dir", default=os.environ.get("CAIRN_ETCD_BIN_DIR"))
    parser.add_argument(
        "--scale", type=float, default=1, help="multiplies the keys and the hour; 10 gives 10 GB of pods"
    )
    parser.add_argument("--cold", action="store_true", help="reads from the disk, for a comparison of scales")
    parser.add_argument("--rounds", type=int, default=3)
    options, missed = parser.parse_args(), []
    if not options.etcd_dir or not set(options.shapes) <= set(SHAPES):
        parser.error(f"set CAIRN_ETCD_BIN_DIR, and choose among {', '.join(SHAPES)}")
    for name in options.shapes:
        keys, value_bytes, updates, targets = SHAPES[name]
        shape = Shape(int(keys * options.scale), value_bytes, max(1, int(updates * options.scale)), targets)
        with (
            tempfile.TemporaryDirectory(prefix="cairn-restore-") as folder,
            Cluster(pathlib.Path(folder), options.cairn, *FLAGS) as cluster,
        ):
            print(f"\n{name}: ", end="", flush=True)
            site = Site(cluster, shape)
            site.fill(options.cairn)
            missed += [f"{name}: {target}" for target in compare(site, options)]
    sys.exit("\n".join(missed) or 0)
