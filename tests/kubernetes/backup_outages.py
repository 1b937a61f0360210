"""A bad week for the backups: three members and a standby serve a Kubernetes API server, while their location fails in each way.

The location is a bind mount over a writable directory or, with --seaweedfs, a bucket of that S3 server behind a proxy. The leader
changes after each fault. `cairn status` must be true a minute after each fault and each recovery at the latest. In the end, each
revision can be restored or lies in a reported gap.

Everything runs in a network namespace of its own, which needs root. scripts/install/kubernetes prints the directory for
--kubernetes, and scripts/install/stores the one that has `weed`.
"""

import argparse
import contextlib
import itertools
import json
import os
import pathlib
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from tests.common.control_plane import ControlPlane
from tests.common.members import Cluster, Member, request
from tests.common.suite import ROOT, eventually, expect, isolate, output, until
from tests.processes import backups

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
MINUTE = 60

Fault = Callable[[], contextlib.AbstractContextManager[None]]


class Share:
    """A directory that is mounted over a writable one."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.export, self.mount_point = folder / "export", folder / "mount"
        for directory in (self.export, self.mount_point):
            (directory / "backups").mkdir(parents=True)
        self.url = f"file://{self.mount_point}/backups"
        self.outages: dict[str, Fault] = {"unmounted": self.unmounted, "moved": self.moved, "read-only": self.read_only}

    def mount(self) -> None:
        output("mount", "--bind", self.export, self.mount_point)

    def unmount(self) -> None:
        output("umount", "--lazy", self.mount_point)

    @contextlib.contextmanager
    def unmounted(self) -> Iterator[None]:
        self.unmount()
        try:
            yield
            expect(not any((self.mount_point / "backups").iterdir()), "nothing is written to the bare mount point")
        finally:
            self.mount()

    @contextlib.contextmanager
    def moved(self) -> Iterator[None]:
        (self.export / "backups").rename(self.export / "moved")
        yield
        expect(not (self.export / "backups").exists(), "no directory is created in place of the moved one")
        (self.export / "moved").rename(self.export / "backups")

    @contextlib.contextmanager
    def read_only(self) -> Iterator[None]:
        # It fails while a file is open for writing.
        eventually(lambda: output("mount", "-o", "remount,bind,ro", self.mount_point))
        yield
        output("mount", "-o", "remount,bind,rw", self.mount_point)

    def empty(self) -> None:
        for folder in (self.export / "backups").iterdir():
            shutil.rmtree(folder.rename(self.export / "trash"))


class Bucket:
    """A bucket behind a proxy."""

    def __init__(self, port: int, filer: int) -> None:
        self.proxy, self.filer = backups.Proxy(port), f"http://127.0.0.1:{filer}"
        self.url = f"s3://{backups.BUCKET}/week?endpoint=http://127.0.0.1:{self.proxy.server_port}"
        self.outages: dict[str, Fault] = {
            "refusing": lambda: self.in_mode("away"),
            "read-only": lambda: self.in_mode("read-only"),
        }

    @contextlib.contextmanager
    def in_mode(self, mode: str) -> Iterator[None]:
        self.proxy.mode = mode
        yield
        self.proxy.mode = "pass"

    def empty(self) -> None:
        request("DELETE", self.filer, f"/buckets/{backups.BUCKET}/week?recursive=true")


class Week:
    def __init__(self, cluster: Cluster, members: list[Member], url: str) -> None:
        self.cluster, self.members, self.url = cluster, members, url

    def leader(self) -> Member:
        def find() -> Member:
            for member in self.members:
                if member.leads():
                    return member
            raise RuntimeError("there is no leader")

        return eventually(find)

    def revision(self) -> int:
        return int(self.leader().call("maintenance/status")["header"]["revision"])

    def report(self) -> tuple[dict[str, Any], dict[str, str]]:
        """What the leader reports about its backups, and the texts of its problems with them."""
        overview = self.leader().call("inspect/overview")
        problems = {one["name"]: json.dumps(one) for one in overview.get("problems", [])}
        return overview["backup"], {name: text for name, text in problems.items() if name.startswith("Backup")}

    def backup(self, *words: str) -> str:
        return self.cluster.run(self.cluster.binary, "backup", *words, f"--backup-url={self.url}")

    def restores(self, revision: int) -> bool:
        """Whether the backups have the keys that the cluster had at a revision."""
        file = self.cluster.folder / "restored.db"
        file.unlink(missing_ok=True)
        self.backup("save", str(file), f"--at={revision}")
        found = json.loads(output(self.cluster.binary, "hashkv", file, "--write-out=json"))
        return (found["hashRevision"], found["hash"]) == self.leader().hash(revision)

    def within_a_minute(self, what: str, is_so: Callable[[], object]) -> None:
        began = time.monotonic()
        until(what, is_so, seconds=MINUTE)
        expect(True, f"{what}, after {time.monotonic() - began:.0f} s")

    def await_recovery(self, after: str, problems: set[str]) -> None:
        wanted = self.revision()

        def has_recovered() -> bool:
            backup, found = self.report()
            return int(backup.get("revision", 0)) >= wanted and set(found) == problems

        self.within_a_minute(
            f"{after}: the backups are current, and the problems are {sorted(problems)}", has_recovered
        )
        backup, _ = self.report()
        for end in ("oldest_revision", "revision"):
            expect(self.restores(int(backup[end])), f"{after}: the reported revision {backup[end]} restores exactly")

    def change_leader(self) -> None:
        self.leader().restart()
        eventually(lambda: self.cluster.cairn("endpoint", "health", at=self.members))

    def check_revisions(self, first: int) -> None:
        [listed] = json.loads(self.backup("list", "--write-out=json"))
        ranges = [one for timeline in listed["lives"] for one in timeline["ranges"]]
        spans = [(one["from"]["revision"], one["to"]["revision"]) for one in ranges]
        gaps = [
            (int(low), int(high))
            for low, high in re.findall(r"revisions (\d+) to (\d+)", self.report()[1].get("BackupGap", ""))
        ]
        last = max(high for _, high in spans)
        missing = [one for one in range(first, last) if not any(low <= one <= high for low, high in spans + gaps)]
        expect(not missing, f"each revision up to {last} is in the ranges {spans} or in the reported gaps {gaps}")


@contextlib.contextmanager
def writing(plane: ControlPlane) -> Iterator[None]:
    """Creates a ConfigMap each second."""
    is_over = threading.Event()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not is_over.wait(1), range(3600)):
            with contextlib.suppress(OSError):
                plane.request("POST", CONFIG_MAPS, {"metadata": {"name": f"map-{number}"}})

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        is_over.set()
        writer.join()


def live(week: Week, location: Share | Bucket) -> None:
    week.await_recovery("the start", set())
    first = int(week.report()[0]["oldest_revision"])
    for name, outage in location.outages.items():
        with outage():
            week.within_a_minute(f"{name}: it is reported", lambda: "BackupFails" in week.report()[1])
            is_away = name in ("unmounted", "moved")
            expect(not is_away or "revision" not in week.report()[0], f"{name}: no vanished backup is promised")
            week.change_leader()
            week.within_a_minute(f"{name}: the next leader reports it", lambda: "BackupFails" in week.report()[1])
        week.await_recovery(name, set())
        week.check_revisions(first)
    location.empty()
    week.await_recovery("emptied", {"BackupGap"})
    week.change_leader()
    week.await_recovery("emptied, with the next leader", {"BackupGap"})
    week.check_revisions(first)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/debug/cairn")
    parser.add_argument("--kubernetes", type=pathlib.Path, required=True)
    parser.add_argument("--seaweedfs", type=pathlib.Path, help="the program `weed`")
    options = parser.parse_args()
    isolate()
    os.environ.update(backups.CREDENTIALS, ETCD_CLUSTER_SECRET=os.urandom(16).hex())
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cairn-outages-")))
        location: Share | Bucket
        if options.seaweedfs:
            location = Bucket(*stack.enter_context(backups.seaweedfs_server(options.seaweedfs, folder)))
        else:
            location = Share(folder)
            location.mount()
            stack.callback(location.unmount)
        cluster = stack.enter_context(Cluster(folder, options.binary, f"--backup-url={location.url}"))
        members = list(cluster.found(cluster.add(3)))
        Member(cluster, "standby").launch("--replica-of=" + ",".join(member.peer for member in members))
        endpoints = [member.client for member in members]
        # The API server's compactions would remove the revisions with which the backups are compared.
        flags = ["--etcd-compaction-interval=0"]
        plane = ControlPlane(folder / "plane", options.kubernetes, options.binary, (), endpoints, flags=flags)
        with plane, writing(plane):
            live(Week(cluster, members, location.url), location)
            expect(plane.processes["api-server"].runs(), "the API server has run throughout")
