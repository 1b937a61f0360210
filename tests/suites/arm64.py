"""Opens the stored data of earlier releases on arm64, and runs a cluster of amd64 and arm64.

  scripts/test/arm64 target/release/cairn "$(scripts/install/arm64)"

The cluster uses TLS and compression, because ciphers, checksums and zstd have their own code for each architecture.
`scripts/soak arm64` also runs the smoke tests, and a rolling upgrade from the last release on amd64.
"""

import argparse
import contextlib
import gzip
import json
import os
import pathlib
import random
import tempfile
from collections.abc import Iterator

from suites.common.suite import (
    HUNG,
    PATIENCE,
    ROOT,
    Process,
    eventually,
    expect,
    free_port,
    member_flags,
    output,
    until,
)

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
        with tempfile.TemporaryDirectory() as folder:
            test(pathlib.Path(folder), **binaries)


class Member:
    """A data directory and its ports, for any binary."""

    def __init__(self, data: pathlib.Path, client: str) -> None:
        self.data, self.client = data, client
        self.url, self.peer = f"http://127.0.0.1:{free_port()}", f"https://127.0.0.1:{free_port()}"

    @contextlib.contextmanager
    def running(self, binary: str, *flags: str) -> Iterator[Process]:
        own = member_flags(self.data.name, self.data, self.url, self.peer)
        process = Process([binary, *own, "--peer-auto-tls", *flags], self.data.with_suffix(".log"))
        try:
            yield process
        except Exception:
            print(f"== {self.data.name}, {binary}\n{process.output()[-3_000:]}")
            raise
        finally:
            process.kill()

    def ctl(self, *words: str, given: str = "") -> str:
        command = [self.client, "ctl", f"--endpoints={self.url}", f"--command-timeout={PATIENCE}s", *words]
        return eventually(lambda: output(*command, given=given))

    def hash(self, revision: int) -> int:
        (response,) = json.loads(self.ctl("endpoint", "hashkv", f"--rev={revision}", "--write-out=json"))
        return int(response["HashKV"]["hash"])


def test_released_data(top: pathlib.Path, amd64: str, arm64: str) -> None:
    files = {"cairn.redb.gz": "member/cairn.redb", "wal.gz": "member/wal/0000000000000000-0000000000000000.wal"}
    for name, (revision, recorded) in DIRECTORIES.items():
        member = Member(top / name, amd64)
        (member.data / "member/wal").mkdir(parents=True)
        for packed, path in files.items():
            (member.data / path).write_bytes(gzip.decompress((CRATES / name / packed).read_bytes()))
        for binary, when in ((arm64, "on arm64"), (amd64, "on amd64, after arm64 has rewritten it")):
            with member.running(binary) as process:
                process.wait_until_ready()
                expect(member.hash(revision) == recorded, f"{name} has its hash {when}")
                member.ctl("defrag")
    for name in BACKUPS:
        folder = CRATES / "state/backup/tests/data" / name
        keys = [] if folder.name == "plain" else [f"--key-file={folder.with_name('key')}"]
        statuses = set()
        for number, binary in enumerate((amd64, arm64)):
            saved = f"{top}/{folder.name}-{number}"
            output(binary, "backup", "save", f"--backup-url=file://{folder}", *keys, saved)
            statuses.add(output(binary, "snapshot", "status", saved))
        expect(len(statuses) == 1, f"both restore {name} to {statuses}")


def test_cluster(top: pathlib.Path, amd64: str, arm64: str) -> None:
    """Two members of one architecture send a snapshot to one of the other. Then all are killed, and swap their architecture."""
    members = first, second, late = [Member(top / name, amd64) for name in ("first", "second", "late")]
    flags = ["--initial-cluster=" + ",".join(f"{member.data.name}={member.peer}" for member in members)]
    flags += ["--compression=zstd", "--snapshot-count=10", "--snapshot-catchup-entries=1", "--election-timeout=10000"]
    os.environ["CAIRN_TEST_WAL_SEGMENT_BYTES"] = "100000"
    rng = random.Random(1)

    def write(member: Member) -> int:
        """Puts values of 1 byte to 200 kB. Their keys sort differently if bytes are signed, as C's are on amd64."""
        for step in range(31):
            key, value = f"{rng.choice('aé键')}/{step}", "".join(rng.choices("abc", k=int(1.5**step)))
            response = member.ctl("put", key, "--write-out=json", given=value)
        return int(json.loads(response)["header"]["revision"])

    def release_wal() -> None:
        """Writes until the running members have deleted entries that the late one lacks."""
        first.ctl("put", "missed", "value")
        segments = [path for member in (first, second) for path in member.data.glob("member/wal/*.wal")]
        until("the WAL is released", lambda: write(first) and not any(path.exists() for path in segments), HUNG)

    for most, other, arch in ((amd64, arm64, "arm64"), (arm64, amd64, "amd64")):
        with first.running(most, *flags), second.running(most, *flags):
            release_wal()
            with late.running(other, *flags) as process:
                process.wait_until_ready()
                until("it has a snapshot", lambda: "applied snapshot" in process.output())
                revision = write(late)
                late.ctl("defrag")
                hashes = {member.hash(revision) for member in members}
                expect(len(hashes) == 1, f"after a snapshot for {arch}, the hash at {revision} is {hashes}")
                values = {member.ctl("get", "", "--prefix", f"--rev={revision}") for member in members}
                expect(len(values) == 1, "all members return the same keys and values")
