"""Opens the stored data of earlier releases on arm64, and runs a cluster of amd64 and arm64.

  scripts/test/system exec arm64 target/release/cairn "$(scripts/install/arm64)"

The cluster uses TLS and compression, because ciphers, checksums and zstd have their own code for each architecture.
`scripts/test/system arm64` also runs the smoke tests, and a rolling upgrade from the last release on amd64.
"""

import argparse
import gzip
import json
import os
import pathlib
import random
import tempfile

from tests.common.members import Cluster, Member, initial_cluster, local_url
from tests.common.suite import HUNG, PATIENCE, ROOT, eventually, expect, output, until

CRATES = ROOT / "crates"
# Each with the response to HashKV of the release that wrote it.
DIRECTORIES = {"state/mvcc/tests/format-1": (50, 455_056_164), "member/server/tests/fbcf692": (157, 3_852_230_429)}
BACKUPS = ["fbcf692/plain", "fbcf692/encrypted", "lives/backups"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("amd64")
    parser.add_argument("arm64")
    binaries = vars(parser.parse_args())
    for arch, binary in binaries.items():
        expect(f"linux/{arch}" in output(binary, "--version"), f"{binary} is for {arch}")
    for test in (test_released_data, test_cluster):
        with (
            tempfile.TemporaryDirectory() as folder,
            Cluster(pathlib.Path(folder), binaries["amd64"], "--peer-auto-tls") as cluster,
        ):
            cluster.client_flags = [f"--command-timeout={PATIENCE}s"]
            test(cluster, **binaries)


def add(cluster: Cluster, name: str) -> Member:
    return Member(cluster, name, peer=local_url("https"))


def ctl(member: Member, *words: str, stdin: str = "") -> str:
    return eventually(lambda: member.cairn("ctl", *words, stdin=stdin))


def hash_at(member: Member, revision: int) -> int:
    return eventually(lambda: member.hash(revision))[1]


def test_released_data(cluster: Cluster, amd64: str, arm64: str) -> None:
    files = {"cairn.redb.gz": "member/cairn.redb", "wal.gz": "member/wal/0000000000000000-0000000000000000.wal"}
    for name, (revision, recorded) in DIRECTORIES.items():
        member = add(cluster, pathlib.Path(name).name)
        (member.data / "member/wal").mkdir(parents=True)
        for packed, path in files.items():
            (member.data / path).write_bytes(gzip.decompress((CRATES / name / packed).read_bytes()))
        for binary, when in ((arm64, "on arm64"), (amd64, "on amd64, after arm64 has rewritten it")):
            member.launch(binary=binary).wait_until_ready()
            expect(hash_at(member, revision) == recorded, f"{name} has its hash {when}")
            ctl(member, "defrag")
            member.kill()
    for name in BACKUPS:
        folder = CRATES / "state/backup/tests/data" / name
        keys = [] if folder.name == "plain" else [f"--key-file={folder.with_name('key')}"]
        statuses = set()
        for number, binary in enumerate((amd64, arm64)):
            saved = f"{cluster.folder}/{folder.name}-{number}"
            output(binary, "backup", "save", f"--backup-url=file://{folder}", *keys, saved)
            statuses.add(output(binary, "snapshot", "status", saved))
        expect(len(statuses) == 1, f"both restore {name} to {statuses}")


def test_cluster(cluster: Cluster, amd64: str, arm64: str) -> None:
    """Two members of one architecture send a snapshot to one of the other. Then all are killed, and swap their architecture."""
    members = first, second, late = [add(cluster, name) for name in ("first", "second", "late")]
    flags = [initial_cluster(members)]
    flags += ["--compression=zstd", "--snapshot-count=10", "--snapshot-catchup-entries=1", "--election-timeout=10000"]
    os.environ["CAIRN_TEST_WAL_SEGMENT_BYTES"] = "100000"
    rng = random.Random(1)

    def write(member: Member) -> int:
        """Puts values of 1 byte to 200 kB. Their keys sort differently if bytes are signed, as C's are on amd64."""
        for step in range(31):
            key, value = f"{rng.choice('aé键')}/{step}", "".join(rng.choices("abc", k=int(1.5**step)))
            response = ctl(member, "put", key, "--write-out=json", stdin=value)
        return int(json.loads(response)["header"]["revision"])

    def release_wal() -> None:
        """Writes until the running members have deleted entries that the late one lacks."""
        ctl(first, "put", "missed", "value")
        segments = [path for member in (first, second) for path in member.data.glob("member/wal/*.wal")]
        until("the WAL is released", lambda: write(first) and not any(path.exists() for path in segments), HUNG)

    for most, other, arch in ((amd64, arm64, "arm64"), (arm64, amd64, "amd64")):
        first.launch(*flags, binary=most)
        second.launch(*flags, binary=most)
        release_wal()
        late.launch(*flags, binary=other).wait_until_ready()
        until("it has a snapshot", lambda: "applied snapshot" in late.output())
        revision = write(late)
        ctl(late, "defrag")
        hashes = {hash_at(member, revision) for member in members}
        expect(len(hashes) == 1, f"after a snapshot for {arch}, the hash at {revision} is {hashes}")
        values = {ctl(member, "get", "", "--prefix", f"--rev={revision}") for member in members}
        expect(len(values) == 1, "all members return the same keys and values")
        for member in reversed(members):
            member.kill()
