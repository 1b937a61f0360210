"""What a place can hold. Each directory is made once as an *original*, and the others are copies with files moved or removed.

etcd and the last release write the originals. Those of builds of 0.1.0 are the repository's fixtures. Releases up to 0.6.0 have the
same names of files as the last one, except for the marks. So only the originals named "marked" keep one, and the others stand for those.
"""

import contextlib
import dataclasses
import fcntl
import functools
import gzip
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.common.members import member_flags
from tests.etcd.layouts.sandbox import ETCD, QUICK, RELEASED, WORK, Server, copy, put, run, started, variables

ORIGINALS = WORK / "originals"
# The key that tells a member from the others begins with this.
NAME = "member:"
MARK = "member/named-by-settings"
# The peer URL of the source of a replica, and the original of that source.
SOURCE = "http://127.0.0.1:32380"
SOURCES = {"replica of 0.1.0": "promoted", "replica of the last release": "source"}
SECRET = {"ETCD_CLUSTER_SECRET": "the-secret-of-this-cluster"}
AWAITS_REPAIR = "waiting until the cluster takes this member back"
# The cluster of the member under repair. The others have their client ports just below these.
PEERS = {"default": 2380, "second": 12380, "third": 22380}
IN_CLUSTER = [
    "--auto-repair",
    "--initial-cluster=" + ",".join(f"{name}=http://localhost:{port}" for name, port in PEERS.items()),
]


def unpack_fixtures(repository: Path, originals: Path) -> None:
    lone = {"format-1": "crates/state/mvcc/tests/format-1", "fbcf692": "crates/member/server/tests/fbcf692"}
    for name, fixture in lone.items():
        member = originals / name / "member"
        (member / "wal").mkdir(parents=True)
        for packed, file in [("cairn.redb.gz", "cairn.redb"), ("wal.gz", f"wal/{0:016}-{0:016}.wal")]:
            (member / file).write_bytes(gzip.decompress((repository / fixture / packed).read_bytes()))
    run(
        "tar",
        "-xzf",
        repository / "tests/processes/cluster/fixtures/promotion-0.1.0.tar.gz",
        "promoted",
        "following",
        cwd=originals,
    )


def make_originals() -> None:
    """Runs in a sandbox."""
    made = Path("/made")
    for owner in ("subject", "rival"):
        for kind, program in [("released", RELEASED), ("etcd", ETCD)]:
            with started([program, f"--data-dir={made}/{kind}-{owner}"]) as server:
                server.expect()
                put(f"{NAME}{kind}-{owner}")
                server.stop()
        with started([RELEASED, f"--data-dir=/{owner}"]) as server:
            server.expect()
            put(f"{NAME}restored-{owner}")
            run(RELEASED, "ctl", "snapshot", "save", f"/{owner}.db")
        run(RELEASED, "snapshot", "restore", f"/{owner}.db", f"--data-dir={made}/restored-{owner}")

    copy(made / "etcd-subject", made / "converted")
    with started([RELEASED, f"--data-dir={made}/converted"]) as server:
        server.expect()
        server.stop()
    shutil.rmtree(made / "converted/member/etcd-before-cairn")
    # The conversion does not write these, but the start after it.
    for name in ("directory-ids", "moments", "second-name", "snap/db"):
        (made / "converted/member" / name).unlink(missing_ok=True)

    joining = ["--initial-cluster-state=existing", f"--initial-cluster=default=http://localhost:2380,other={SOURCE}"]
    with started([RELEASED, f"--data-dir={made}/failed", *joining]) as server:
        if server.wait_for("ready to serve") or not (made / "failed/member/cairn.redb").exists():
            raise RuntimeError(f"a join without a cluster does not fail with a database: {server.lines[-1:]}")

    command = [str(RELEASED), f"--data-dir={made}/replica", f"--replica-of={SOURCE}"]
    with source(made / "source") as first, started(command, environment=variables(QUICK) | SECRET) as server:
        server.expect()
        put(f"{NAME}replica")
        server.stop()
        first.stop()

    command = [str(RELEASED), f"--data-dir={made}/damaged", *IN_CLUSTER]
    with started(command) as server, peers(made) as others:
        server.expect()
        put(f"{NAME}repaired")
        server.stop()
        (made / "damaged/member/cairn.redb").unlink()
        # The lock ends the repair when the others have granted it, before it moves a file.
        fcntl.flock(os.open(made / "damaged/member", os.O_RDONLY), fcntl.LOCK_EX)
        with started(command) as damaged:
            damaged.expect(AWAITS_REPAIR)
            damaged.expect("in use by another process")
        for one in others:
            one.stop()
    for mark in made.glob("*/member/named-by-*"):
        mark.unlink()
    for owner in ("subject", "rival"):
        copy(made / f"released-{owner}", made / f"marked-{owner}")
        (made / f"marked-{owner}" / MARK).touch()
    copy(made, ORIGINALS)


@contextlib.contextmanager
def source(data: Path) -> Iterator[Server]:
    """Runs the source of a replica."""
    flags = member_flags("source", data, "http://127.0.0.1:32379", SOURCE)
    with started([RELEASED, *flags], environment=variables(QUICK) | SECRET) as server:
        server.expect()
        yield server


@contextlib.contextmanager
def peers(above: Path) -> Iterator[list[Server]]:
    """Runs the other members of the cluster of the member under repair."""
    with contextlib.ExitStack() as stack:
        servers = []
        for name, port in list(PEERS.items())[1:]:
            flags = member_flags(name, above / name, f"http://localhost:{port - 1}", f"http://localhost:{port}")
            servers.append(stack.enter_context(started([RELEASED, *flags, *IN_CLUSTER, "--log-level=error"])))
        yield servers


@dataclasses.dataclass(frozen=True)
class Place:
    root: Path
    # "subject" or "rival": their members have different keys.
    owner: str
    # The directory of a separate WAL, and whether a link at member/wal leads there.
    wal: Path | None = None
    is_wal_linked: bool = False

    @property
    def member(self) -> Path:
        return self.root / "member"

    def add(self, original: str, name: str | Path = "member", wal: str = "") -> None:
        """Copies a member to `name`. A separate WAL goes to the subdirectory `wal` of its directory."""
        member = self.root / name
        copy(ORIGINALS / original.format(self.owner) / "member", member)
        if self.wal and (member / "wal").exists():
            copy(member / "wal", self.wal / wal)
            shutil.rmtree(member / "wal")
            if self.is_wal_linked:
                (member / "wal").symlink_to(self.wal)

    def staging(self, suffix: str, is_inside: bool) -> Path:
        return self.root / suffix if is_inside else self.root.with_name(self.root.name + suffix)


def directory(name: str, place: Place) -> None:
    (place.root / name).mkdir(parents=True, exist_ok=True)


def member(original: str, place: Place, without: str = "") -> None:
    """`without` is a pattern for files of the member and of its WAL."""
    place.add(original)
    for above in filter(None, [without and place.member, without and place.wal]):
        for path in list(Path(above).rglob(without)):
            path.unlink()


def restore(step: str, is_inside: bool, place: Place) -> None:
    """The steps of offline/staging.rs in the last release. It builds within a directory that exists, and otherwise beside it."""
    staging = place.staging(".downloading" if step == "downloading" else ".restoring", is_inside)
    staging.mkdir(parents=True)
    if step in ("downloading", "begun"):
        return
    place = dataclasses.replace(place, is_wal_linked=False)
    built = place.member if step == "member moved" else staging / "member"
    place.add("restored-{}", built, "" if step.endswith("moved") else ".restoring/wal")
    if place.wal:
        (place.wal / ".restoring").mkdir(exist_ok=True)
    if step == "database written":
        shutil.rmtree(place.wal / ".restoring/wal" if place.wal else built / "wal")
        for name in ("origin", "log-id"):
            (built / name).unlink()


def replacement(step: str, place: Place, old: str, new: str, building: str, building_wal: str) -> None:
    """The steps of datadir/replacement.rs. Without `new`, the new member is empty."""
    aside = f"{building}.aside"
    old_name, new_name = {
        "built": ("member", building),
        "copied": ("member", building),
        "exchanged": (building, "member"),
        "committed": (aside, building),
    }.get(step, (aside, "member"))
    old_wal, new_wal = {
        "old WAL moved": (f"{building_wal}/old", f"{building_wal}/ready"),
        "WAL changed": ("etcd-before-cairn" if new else building_wal[1:], ""),
    }.get(step, ("", f"{building_wal}/wal"))
    place.add(old, old_name, old_wal)
    if step == "copied":
        run("cp", "-a", place.member, place.root / aside)
    if new:
        place.add(new, new_name, new_wal)
        return
    (place.root / new_name).mkdir()
    if place.wal:
        (place.wal / new_wal).mkdir(parents=True, exist_ok=True)
        if place.is_wal_linked:
            (place.root / new_name / "wal").symlink_to(place.wal)


def takeover(step: str, place: Place) -> None:
    replacement(step, place, "etcd-subject", "converted", ".cairn-taking-over", ".cairn-taking-over")


def repair(step: str, place: Place) -> None:
    record = (ORIGINALS / "damaged/repair.json").read_text()
    kept = time.strftime("damaged-%Y-%m-%dT%H%M%SZ", time.gmtime(json.loads(record)["last"]["since"]))
    if step == "requested":
        place.add("damaged")
    else:
        last = "WAL changed" if step == "old one kept" else step
        replacement(last, place, "damaged", "", f".member-{kept}", f".{kept}")
    if step == "old one kept":
        (place.root / f".member-{kept}.aside").rename(place.root / f"member-{kept}")
    (place.root / "repair.json").write_text(record)


of = functools.partial
STEPS = ["built", "committed", "renamed", "old WAL moved", "WAL changed"]
HOLDINGS: dict[str, Callable[[Place], None]] = {
    "absent": lambda _: None,
    "empty": of(directory, ""),
    "empty member/": of(directory, "member"),
    "failed start": of(member, "failed"),
    "etcd": of(member, "etcd-{}"),
    "etcd without WAL": of(member, "etcd-{}", without="*.wal"),
    "etcd without database": of(member, "etcd-{}", without="db"),
    "format 1": of(member, "format-1"),
    "fbcf692": of(member, "fbcf692"),
    # Only the applied index in the database tells it from a failed start.
    "fbcf692 without WAL": of(member, "fbcf692", without="*.wal"),
    "0.1.0, promoted": of(member, "promoted"),
    "released": of(member, "released-{}"),
    "marked": of(member, "marked-{}"),
    "released without WAL": of(member, "released-{}", without="*.wal"),
    "released without database": of(member, "released-{}", without="cairn.redb"),
    "replica of 0.1.0": of(member, "following"),
    "replica of the last release": of(member, "replica"),
    "restored": of(member, "restored-{}"),
    "restored without WAL": of(member, "restored-{}", without="*.wal"),
    **{f"restore beside: {step}": of(restore, step, False) for step in ["downloading", "begun", "built", "WAL moved"]},
    **{
        f"restore within: {step}": of(restore, step, True)
        for step in ["begun", "database written", "built", "WAL moved", "member moved"]
    },
    **{f"takeover: {step}": of(takeover, step) for step in [*STEPS, "exchanged", "copied"]},
    **{f"repair: {step}": of(repair, step) for step in ["requested", *STEPS, "old one kept"]},
}
# These have nothing that a start could lose.
NO_DATA = ["absent", "empty", "empty member/", "failed start"]
