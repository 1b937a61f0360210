"""Makes a cluster a year old in seconds. The entries are real, and the members' notes of their times are rewritten."""

import struct
import time
from typing import NamedTuple

from tests.kubernetes.production.deployment import MEMBERS, Deployment, endpoint

HOUR = 3600
DAY = 24 * HOUR


class Period(NamedTuple):
    entries: int
    seconds_apart: int
    changes_keys: bool


# The oldest first. Above 100,000 notes a member thins the older half, so that half has periods of each kind.
YEAR = [
    *[Period(1, HOUR, True), Period(7 * 24 - 1, HOUR, False)] * 51,
    Period(3 * HOUR, 1, True),
    *[Period(1, 30, True), Period(DAY // 30 - 1, 30, False)] * 11,
    Period(14 * HOUR, 1, True),
]
# Seconds before the end of the year: one time in each of the four lines above.
AGES = {"a year": 365 * DAY, "11 days": 11 * DAY + 15 * HOUR, "5 days": 5 * DAY, "an hour": HOUR}


class Note(NamedTuple):
    time: int
    entry: int
    revision: int


def write_year(deployment: Deployment, go: str) -> list[Note]:
    """Creates the cluster, and leaves it stopped. Returns a note for each entry, with the time that it should have."""
    # Backups would record the real times, and a busy machine would log each request as slow.
    deployment.start(MEMBERS, {"backup-url": "", "log-level": "error", "election-timeout": "5000"})
    periods = "".join(f"{period.entries} {period.changes_keys}\n" for period in YEAR)
    ends = deployment.servers.run(go, "--past", f"--certs={deployment.certs}", endpoint("m1"), stdin=periods)
    for name in MEMBERS:
        # A linearizable read waits for all entries.
        deployment.command("get", "/past/0", at=name)
    for name in MEMBERS:
        deployment.processes[name].stop()
    second = int(time.time()) - 1 - sum(period.entries * period.seconds_apart for period in YEAR)
    notes = []
    for period, end in zip(YEAR, ends.splitlines(), strict=True):
        entry, revision = map(int, end.split())
        for later in reversed(range(period.entries)):
            second += period.seconds_apart
            notes.append(Note(second, entry - later, revision - later * period.changes_keys))
    return notes


def backdate(deployment: Deployment, notes: list[Note]) -> None:
    """Replaces the notes of the stopped members, in the format of release 0.4.0."""
    records = (struct.pack("<4q", note.time, *note) for note in notes)
    body = b"".join(record + crc32c(record) for record in records)
    for name in MEMBERS:
        (path,) = (deployment.data / name).rglob("moments")
        cluster_and_member = path.read_bytes()[8:24]
        path.write_bytes(b"moments1" + cluster_and_member + body)


def remainder(byte: int) -> int:
    for _ in range(8):
        byte = (byte >> 1) ^ (0x82F63B78 if byte & 1 else 0)
    return byte


REMAINDERS = [remainder(byte) for byte in range(256)]


def crc32c(data: bytes) -> bytes:
    state = 0xFFFFFFFF
    for byte in data:
        state = (state >> 8) ^ REMAINDERS[state & 0xFF ^ byte]
    return (~state & 0xFFFFFFFF).to_bytes(4, "little")
