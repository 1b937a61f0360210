"""Cuts the power of a guest with Debian's kernel. Each member must then start unaided, with every acknowledged write.

  scripts/test/system exec power-cuts --binary target/release/cairn
  scripts/test/system exec power-cuts --binary target/release/cairn --phase writes --planted

Four members run under QEMU, on ext4 and XFS, with and without compression. Each has its own disk, which this script serves.
A member repeats a phase, such as a defragmentation, until its disk stops at a random flush within that phase. When all disks
have stopped, QEMU is killed. The guest loses its page cache, and each disk a random part of the sectors since its last flush.
A cut counts only if the member's log shows that the phase had begun, and had not ended.

It needs root and x86-64, but no KVM. After a failure, it keeps the logs and the disks.
"""

import argparse
import asyncio
import base64
import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import random
import re
import shlex
import shutil
import socket
import struct
import subprocess
import tempfile
from collections.abc import Awaitable, Callable
from typing import Any

from tests.common.members import member_flags
from tests.common.namespaces import ip
from tests.common.processes import Process
from tests.common.suite import HUNG, ROOT, finish, isolate

HOST, GUEST, GUEST_MAC, SHELL_PORT = "10.0.0.1", "10.0.0.2", "02:00:00:00:00:02", 23
SECTOR, DISK_BYTES = 4096, 512 << 20
READY, EXITED = "ready to serve client requests", "exited with status"
# The database is flushed and the WAL truncated all the time, so a recovery needs both.
SEGMENTS = {"CAIRN_TEST_WAL_SEGMENT_BYTES": "100000"}
FLAGS = ["--snapshot-count=10", "--snapshot-catchup-entries=1"]
# A compaction outlasts a flush of the database.
FLAGS += ["--compaction-batch-limit=100", "--compaction-sleep-interval=3s"]
# Heartbeats and warnings would keep an emulated core busy.
FLAGS += ["--heartbeat-interval=1000"]
FLAGS += ["--log-format=json", "--warning-apply-duration=1m", "--warning-unary-request-duration=1m"]
# With fixed addresses, the members share the code that QEMU has translated.
KERNEL = "console=ttyS0 quiet panic=-1 norandmaps"
KERNEL += " mitigations=off cryptomgr.notests no_timer_check tsc=reliable init_on_alloc=0"
INIT = f"""#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in $(cat /modules/order); do insmod $module; done
ip link set lo up; ip link set eth0 up; ip address add {GUEST}/24 dev eth0
nc -ll -p {SHELL_PORT} -e sh &
until netstat -lnt | grep -q :{SHELL_PORT}; do sleep 0.1; done
echo booted
wait
"""


async def until(is_so: Callable[[], object]) -> None:
    while not is_so():
        await asyncio.sleep(0.05)


async def exchange(host: str, port: int, request: str) -> str:
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(request.encode())
        return (await reader.read()).decode()


async def shell(command: str) -> None:
    """Runs a command in the guest."""
    output = await exchange(GUEST, SHELL_PORT, f"({command}) 2>&1 && echo succeeded; exit\n")
    if not output.endswith("succeeded\n"):
        raise RuntimeError(f"{command}: {output}")


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Disk:
    """A disk with a volatile write cache, for one boot."""

    def __init__(self, image: pathlib.Path, stops_at_flush: Callable[[], bool]) -> None:
        self.file, self.stops_at_flush = os.open(image, os.O_RDWR), stops_at_flush
        self.socket, self.guest_socket = socket.socketpair()
        # The durable contents of the sectors that were written since the last flush.
        self.durable: dict[int, bytes] = {}
        self.has_stopped = False

    async def serve(self) -> None:
        """Speaks NBD, with its old handshake, and with flushes as the only feature."""
        read, write, flush = 0, 1, 3
        reader, writer = await asyncio.open_connection(sock=self.socket)
        writer.write(struct.pack(">8sQQI124x", b"NBDMAGIC", 0x420281861253, DISK_BYTES, 0b101))
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while True:
                kind, cookie, offset, length = struct.unpack(">6xHQQI", await reader.readexactly(28))
                data = await reader.readexactly(length if kind == write else 0)
                if kind == flush and self.durable and not self.has_stopped:
                    self.has_stopped = self.stops_at_flush()
                if self.has_stopped:
                    continue
                if kind == flush:
                    self.durable.clear()
                elif kind == write:
                    for sector in range(offset - offset % SECTOR, offset + length, SECTOR):
                        self.durable.setdefault(sector, os.pread(self.file, SECTOR, sector))
                    os.pwrite(self.file, data, offset)
                data = os.pread(self.file, length, offset) if kind == read else b""
                writer.write(struct.pack(">IIQ", 0x67446698, 0, cookie) + data)

    def lose_cache(self, chance: random.Random) -> str:
        share = chance.choice([0, 0.1, 0.5, 0.5, 1])
        lost = [sector for sector in self.durable if chance.random() < share]
        for sector in lost:
            os.pwrite(self.file, self.durable[sector], sector)
        os.close(self.file)
        return f"{len(lost)} of {len(self.durable)} cached sectors dropped"


class Guest:
    """A member in the guest, its client, and the phases that it has left."""

    def __init__(self, number: int, system: str, compression: str, at: pathlib.Path, options: argparse.Namespace):
        self.number, self.system, self.compression, self.options = number, system, compression, options
        self.name, self.port = f"{system}-{compression}", 2000 + 10 * number
        self.image, self.log = at / f"{self.name}.img", at / f"{self.name}.log"
        self.chance = random.Random(f"{options.seed} {self.name}")
        self.phases = [name for name in PHASES if name in (options.phase or PHASES) for _ in range(options.cuts)]
        self.peers: list[Process] = []
        self.cluster = f"--initial-cluster=guest=http://{GUEST}:{self.port + 1}"
        self.last_cut = ""
        self.serials = itertools.count()
        self.use_new_directory()
        with self.image.open("wb") as image:
            image.truncate(DISK_BYTES)
        blocks = f"size={SECTOR}" if system == "xfs" else str(SECTOR)
        subprocess.run([f"mkfs.{system}", "-q", "-b", blocks, self.image], check=True)

    def use_new_directory(self) -> None:
        self.directory = pathlib.Path(f"/{self.name}/{next(self.serials)}/data")
        # The value and the revision of each key.
        self.acknowledged: dict[str, tuple[str, str]] = {}
        self.compacted = 0

    def plug_in(self) -> list[str]:
        """Returns QEMU's arguments for the disk, and for a console that writes the log without delay."""
        self.disk = Disk(self.image, self.stops_at_flush)
        # Where the present run of the phase begins in the log.
        self.phase_offset: int | None = None
        self.next_cut = "a cut outside the phases"
        self.flushes, self.last_flush = 0, self.chance.randint(1, self.phase.flushes) if self.phases else 0
        return [
            *("-drive", f"if=virtio,driver=nbd,server.type=fd,server.str={self.disk.guest_socket.fileno()}"),
            *("-chardev", f"file,id={self.name},path={self.log},append=on"),
            *("-device", f"virtconsole,chardev={self.name}"),
        ]

    @property
    def phase(self) -> "Phase":
        return PHASES[self.phases[0]]

    def offset(self) -> int:
        return self.log.stat().st_size

    def has_logged(self, text: str, offset: int) -> bool:
        return self.log.read_bytes().find(text.encode(), offset) >= 0

    def is_in_phase(self) -> bool:
        offset = self.phase_offset
        if offset is None or not self.has_logged(self.phase.first_line, offset):
            return False
        return not self.has_logged(self.phase.last_line, offset)

    def stops_at_flush(self) -> bool:
        self.flushes += self.is_in_phase()
        return 0 < self.last_flush == self.flushes

    async def start(self) -> None:
        flags = member_flags("guest", self.directory, f"http://{GUEST}:{self.port}", f"http://{GUEST}:{self.port + 1}")
        flags += [*FLAGS, self.cluster, f"--compression={self.compression}", "--election-timeout=30000"]
        flags += ["--unsafe-no-fsync"] if self.options.planted else []
        command = shlex.join(["env", *map("=".join, SEGMENTS.items()), "cairn", *flags])
        self.start_offset = offset = self.offset()
        await shell(
            f"exec < /dev/null > /dev/hvc{self.number} 2>&1; "
            f"({command} & echo $! > /{self.name}.pid; wait $!; echo {EXITED} $?) &"
        )
        await until(lambda: self.has_logged(READY, offset) or self.has_logged(EXITED, offset))
        if not self.has_logged(READY, offset):
            raise RuntimeError(f"it does not start:\n{self.log.read_text()[-600:]}")

    async def kill(self) -> None:
        await shell(f"kill -KILL $(cat /{self.name}.pid)")
        await until(lambda: self.has_logged(EXITED, self.start_offset))

    async def call(self, path: str, host: str = GUEST, **fields: object) -> Any:
        body = json.dumps(fields)
        request = f"POST /v3/{path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        head, _, response = (await exchange(host, self.port, request)).partition("\r\n\r\n")
        if head.split()[1:2] != ["200"]:
            raise RuntimeError(f"{path}: {response}")
        return json.loads(response)

    async def write(self, keys: int = 1, host: str = GUEST, overwritten: int = 1) -> int:
        """Adds keys, and overwrites others for compactions to remove. Returns the revision."""
        values = {
            encode(f"key/{next(self.serials)}"): encode(os.urandom(50).hex() * random.choice([1, 30, 200]))
            for _ in range(keys)
        }
        puts = values | {encode(f"old/{number}"): encode("old" * 100) for number in range(overwritten)}
        success = [{"request_put": {"key": key, "value": value}} for key, value in puts.items()]
        revision = (await self.call("kv/txn", host, success=success))["header"]["revision"]
        self.acknowledged |= {key: (value, revision) for key, value in values.items()}
        return int(revision)

    async def first_start(self) -> None:
        self.use_new_directory()
        self.phase_offset = self.offset()
        await self.start()
        await self.kill()

    async def writes(self) -> None:
        self.phase_offset = self.offset()
        for _ in range(self.phase.flushes):
            await asyncio.gather(self.write(), self.write(), self.write(3))
        # Only a member that does not sync gets this far.
        self.disk.has_stopped = True

    async def compaction(self) -> None:
        revision = max([await self.write(overwritten=120) for _ in range(4)])
        offset = self.offset()
        await self.call("kv/compaction", revision=revision)
        self.compacted, self.phase_offset = revision, offset
        while self.is_in_phase():
            await self.write()
            await asyncio.sleep(0.5)

    async def defragmentation(self) -> None:
        self.phase_offset = self.offset()
        async with asyncio.TaskGroup() as tasks:
            request = tasks.create_task(self.call("maintenance/defragment"))
            while not request.done():
                await self.write()

    async def snapshot(self) -> None:
        await self.kill()
        needed = list(self.peers[0].log.with_suffix("").glob("member/wal/*.wal"))
        while any(segment.exists() for segment in needed):
            # The peers may elect another leader on a busy machine.
            with contextlib.suppress(RuntimeError):
                await self.write(1, HOST)
            await asyncio.sleep(0.3)
        self.phase_offset = self.offset()
        await self.start()

    async def join_peers(self) -> None:
        """Starts anew as one of three members. The others are outside the guest, and keep their power."""
        await self.kill()
        self.use_new_directory()
        ports = [self.port, self.port + 2]
        self.cluster += "".join(f",{port}=http://{HOST}:{port + 1}" for port in ports)
        for port in ports:
            data = self.log.with_name(f"{self.name}-peer-{port}")
            flags = member_flags(str(port), data, f"http://{HOST}:{port}", f"http://{HOST}:{port + 1}")
            flags += [*FLAGS, self.cluster, f"--preferred-leaders={self.port}", "--election-timeout=5000"]
            command = [self.options.binary, *flags]
            self.peers.append(Process(command, data.with_suffix(".log"), environment=SEGMENTS))
        await self.start()

    async def recover(self) -> None:
        """Starts the member, and compares it with all that was acknowledged."""
        await self.start()
        response = await self.call("kv/range", key=encode("key/"), range_end=encode("key0"))
        found = {pair["key"]: (pair["value"], pair["mod_revision"]) for pair in response.get("kvs", [])}
        if lost := self.acknowledged.items() - found.items():
            raise RuntimeError(f"it has lost {len(lost)} of {len(self.acknowledged)} acknowledged keys")
        if self.compacted:
            try:
                await self.call("kv/range", key=encode("old/0"), revision=self.compacted - 1)
                raise RuntimeError("it has lost an acknowledged compaction")
            except RuntimeError as error:
                if "has been compacted" not in str(error):
                    raise
        await self.write()

    async def fill(self) -> None:
        """With compression, it writes enough to train a dictionary, and waits until values are stored compressed."""
        while len(self.acknowledged) < (360 if self.compression == "zstd" else 90):
            await self.write(30, HOST if self.peers else GUEST)
        while self.compression == "zstd":
            metrics = await exchange(GUEST, self.port, f"GET /metrics HTTP/1.0\r\nHost: {GUEST}\r\n\r\n")
            if re.search(r"\ncairn_compression_saved_bytes [1-9]", metrics):
                break
            await asyncio.sleep(1)

    async def run(self) -> None:
        """Checks the last cut, and repeats the next phase until the disk stops."""
        await shell(f"mkdir /{self.name} && mount -t {self.system} /dev/vd{'abcd'[self.number]} /{self.name}")
        if self.last_cut:
            try:
                await self.recover()
            except RuntimeError as error:
                raise RuntimeError(f"WRONG after {self.last_cut}: {error}") from None
            print(f"ok: {self.name} has all {len(self.acknowledged) - 1} keys after {self.last_cut}", flush=True)
        else:
            await self.start()
        if not self.phases:
            return
        if self.phase.run == Guest.snapshot and not self.peers:
            await self.join_peers()
        await (self.kill() if self.phase.run == Guest.first_start else self.fill())
        repeating = asyncio.create_task(self.repeat_phase())
        await until(lambda: self.disk.has_stopped or repeating.done())
        if repeating.done():
            await repeating
        # A line of the log or a premature response may be on its way.
        await asyncio.sleep(0.5)
        repeating.cancel()
        if self.is_in_phase():
            self.next_cut = f"a cut in {self.phases.pop(0)}, at flush {self.flushes}"

    async def repeat_phase(self) -> None:
        while not self.disk.has_stopped:
            await self.phase.run(self)

    def lose_power(self) -> None:
        self.last_cut = f"{self.next_cut} ({self.disk.lose_cache(self.chance)})"


@dataclasses.dataclass(frozen=True)
class Phase:
    run: Callable[[Guest], Awaitable[None]]
    # The disk stops after at most this many. With too few, no cut reaches the end of the phase.
    flushes: int
    # What the member logs at its beginning and its end.
    first_line: str
    last_line: str


PHASES = {
    "first-start": Phase(Guest.first_start, 50, "", READY),
    "writes": Phase(Guest.writes, 60, "", EXITED),
    "compaction": Phase(Guest.compaction, 60, "", "finished scheduled compaction"),
    "defragmentation": Phase(Guest.defragmentation, 100, "starting defragment", "finished defragment"),
    "snapshot": Phase(Guest.snapshot, 35, "receiving database snapshot", "applied snapshot"),
}


def build_guest(installed: str, binary: pathlib.Path, at: pathlib.Path) -> None:
    """Puts the kernel into `at`, and an initramfs with the binary and its libraries."""
    shutil.copytree(installed, at, dirs_exist_ok=True)
    root = at / "root"
    shutil.copy(binary, root / "bin/cairn")
    # `ldd` fails for a static binary.
    libraries = subprocess.run(["ldd", binary], capture_output=True, text=True, check=False).stdout
    for library in re.findall(r"/(\S+) \(0x", libraries):
        (root / library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(f"/{library}", root / library)
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    subprocess.run("find . | bin/busybox cpio -o -H newc > ../initramfs", shell=True, cwd=root, check=True)


async def boot(members: list[Guest], at: pathlib.Path) -> list[str]:
    """Runs the guest until each member has failed, is done, or has a stopped disk. Returns the failures."""
    console = at / "console.log"
    console.write_text("")
    command = ["qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-m", "2G"]
    command += ["-cpu", "Westmere,+rdrand", "-kernel", "vmlinuz", "-initrd", "initramfs", "-append", KERNEL]
    command += ["-serial", f"file:{console}", "-device", "virtio-serial"]
    command += ["-netdev", "tap,id=net,ifname=guest,script=no,downscript=no"]
    command += ["-device", f"virtio-net,netdev=net,mac={GUEST_MAC},romfile="]
    command += [argument for member in members for argument in member.plug_in()]
    sockets = [member.disk.guest_socket.fileno() for member in members]
    qemu = await asyncio.create_subprocess_exec(*command, cwd=at, pass_fds=sockets)
    try:
        for member in members:
            member.disk.guest_socket.close()
        disks = asyncio.gather(*(member.disk.serve() for member in members))
        await asyncio.wait_for(until(lambda: "booted" in console.read_text() or disks.done()), HUNG)
        if disks.done():
            return [f"The guest does not boot:\n{console.read_text()}"]
        # ARP would give up on a guest that stalls for three seconds.
        ip("neighbour", "replace", GUEST, "lladdr", GUEST_MAC, "dev", "guest")
        runs = [asyncio.wait_for(member.run(), 2 * HUNG) for member in members]
        errors = await asyncio.gather(*runs, return_exceptions=True)
    finally:
        with contextlib.suppress(ProcessLookupError):
            qemu.kill()
        await qemu.wait()
    await disks
    return [f"{member.name}: {str(error) or repr(error)}" for member, error in zip(members, errors) if error]


def cut_all_phases(members: list[Guest], at: pathlib.Path) -> list[str]:
    # A cut that has missed its phase is checked too, and repeated.
    for _ in range(2 * len(members[0].phases) + 5):
        is_last = not any(member.phases for member in members)
        failures = asyncio.run(boot(members, at))
        if failures or is_last:
            return failures
        for member in members:
            member.lose_power()
    return ["too many cuts have missed their phases"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, required=True)
    parser.add_argument("--seed", default="1", help="chooses the flushes and the sectors; the timing still varies")
    parser.add_argument("--phase", action="append", choices=PHASES, help="only this one; can be repeated")
    parser.add_argument("--cuts", type=int, default=1, help="for each member and phase")
    parser.add_argument("--planted", action="store_true", help="set --unsafe-no-fsync, and pass only if a check fails")
    options = parser.parse_args()
    installed = subprocess.check_output([ROOT / "scripts/install/guest"], text=True).strip()
    isolate()
    ip("tuntap", "add", "guest", "mode", "tap")
    ip("address", "add", f"{HOST}/24", "dev", "guest")
    ip("link", "set", "guest", "up")
    at = pathlib.Path(tempfile.mkdtemp(prefix="cairn-power-cuts-"))
    build_guest(installed, options.binary, at)
    kinds = itertools.product(["ext4", "xfs"], ["none", "zstd"])
    members = [Guest(number, *kind, at, options) for number, kind in enumerate(kinds)]
    try:
        failures = cut_all_phases(members, at)
    finally:
        for member in members:
            for peer in member.peers:
                peer.kill()
    print(*failures or ["Nothing was lost."], sep="\n")
    has_failed = not any("WRONG" in failure for failure in failures) if options.planted else bool(failures)
    if has_failed:
        print(f"Failed. The logs and the disks are in {at}.")
    else:
        shutil.rmtree(at)
    finish(has_failed)
