"""Runs Cairn with glibc 2.17 and the system calls of Linux 3.10, as CentOS 7 has them.

  scripts/test/system exec old-servers                  builds a binary against that glibc, without optimisation
  scripts/test/system exec old-servers --binary PATH    a binary of scripts/package

Three members find each other by names from /etc/hosts and from DNS, survive a crash, and are restored from their backups.
With CAIRN_ETCD_BIN_DIR, a directory of etcd is converted too. Needs root, and what scripts/install/sysroot needs.
"""

import argparse
import os
import pathlib
import platform
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import threading

from tests.common.members import Cluster, Member, initial_cluster
from tests.common.suite import (
    HUNG,
    LAUNCH,
    PATIENCE,
    ROOT,
    TARGET,
    eventually,
    expect,
    finish,
    free_port,
    isolate,
    output,
    skip,
)

# The newest symbol versions of CentOS 7's libraries.
NEWEST = {"GLIBC": (2, 17), "GCC": (4, 8)}
# Only the first is in /etc/hosts.
NAMES = ["first.test", "second.test", "third.test"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path)
    binary = parser.parse_args().binary
    sysroot = pathlib.Path(output(ROOT / "scripts/install/sysroot").strip())
    binary = binary or build(sysroot)
    isolate()
    content = binary.read_bytes()
    for library, newest in NEWEST.items():
        versions = re.findall(library.encode() + rb"_(\d+)\.(\d+)", content)
        needed = max((int(major), int(minor)) for major, minor in versions)
        expect(needed <= newest, f"the newest symbol of {library} has the version {needed}, at most {newest}")
    threading.Thread(target=serve_names, daemon=True).start()
    with tempfile.TemporaryDirectory() as folder, old_server(pathlib.Path(folder), sysroot, binary) as server:
        test_memory(server)
        test_cluster(server)
        test_conversion(server)
    finish()


def build(sysroot: pathlib.Path) -> pathlib.Path:
    target, flags = f"{platform.machine()}-unknown-linux-gnu", f"@{sysroot}/cc-flags"
    variables = {f"CFLAGS_{target}": flags, "CARGO_ENCODED_RUSTFLAGS": f"-Clink-arg={flags}"}
    command = ["cargo", "build", "--locked", "--package=cairn", f"--target={target}"]
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=True)
    return TARGET / target / "debug/cairn"


def serve_names() -> None:
    """A DNS server that gives each name of NAMES but the first the address 127.0.0.1."""
    known = [b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) for name in NAMES[1:]]
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 53))
        while True:
            query, client = server.recvfrom(512)
            name, _, rest = query[12:].partition(b"\0")
            has_address = name in known and rest.startswith(b"\0\1")
            header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, has_address, 0, 0, 0, 0])
            address = bytes.fromhex("c00c 0001 0001 0000003c 0004 7f000001") * has_address
            server.sendto(header + name + b"\0" + rest[:4] + address, client)


def old_server(root: pathlib.Path, sysroot: pathlib.Path, binary: pathlib.Path) -> Cluster:
    """Its members and commands have a root directory with nothing but the old libraries and the binary."""
    shutil.copytree(sysroot / "lib64", root / "lib64", symlinks=True)
    (root / "lib").symlink_to("lib64")
    shutil.copy(binary, root / "cairn")
    for directory in ("etc", "tmp", "backups"):
        (root / directory).mkdir()
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost {NAMES[0]}\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    server = Cluster(root, "/cairn", inside=[*LAUNCH, "old-server", str(root)])
    server.client_flags = [f"--command-timeout={PATIENCE}s"]
    return server


def add(server: Cluster, name: str, peer: str = "") -> Member:
    member = Member(server, name, peer=peer)
    member.data = pathlib.Path("/", name)
    return member


def ctl(member: Member, *words: str) -> str:
    return eventually(lambda: member.cairn("ctl", *words))


def has_value(member: Member) -> bool:
    return ctl(member, "get", "key", "--print-value-only") == "value\n"


def test_memory(server: Cluster) -> None:
    locked = add(server, "locked")
    command = ["env", "MIMALLOC_VERBOSE=1", *server.inside, server.binary, *locked.flags(), initial_cluster([locked])]
    log = subprocess.run([*command, "--memory-mlock"], capture_output=True, text=True, timeout=HUNG, check=False).stderr
    expect("mimalloc" in log, "the allocator is mimalloc")
    expect("use Linux 4.4 or later" in log, "--memory-mlock is refused with the version that it needs")


def test_cluster(server: Cluster) -> None:
    members = [add(server, name, f"https://{name}:{free_port()}") for name in NAMES]
    flags = [initial_cluster(members), "--peer-auto-tls", "--compression=zstd", "--backup-url=file:///backups"]
    for member in members:
        member.launch(*flags, f"--listen-peer-urls={member.peer.replace(member.name, '127.0.0.1')}")
    for member in members:
        member.wait_until_ready()
    first = members[0]
    ctl(first, "put", "key", "value")
    expect(all(map(has_value, members)), "members find each other by /etc/hosts and by DNS")
    by_name = f"--endpoints={first.client.replace('127.0.0.1', NAMES[1])}"
    expect("value" in eventually(lambda: server.run(server.client, "ctl", "get", "key", by_name)), "so does the client")

    first.restart(signal.SIGKILL)
    ctl(first, "defrag")
    expect(has_value(first), "a member survives a crash and a defragmentation")

    eventually(lambda: server.cairn("backup", "now", at=members))
    for member in members:
        member.stop()
    restored = add(server, "restored")
    server.run(server.client, "restore", "file:///backups", *restored.restore_flags())
    expect(has_value(restored.serve()), "a backup is restored")


def test_conversion(server: Cluster) -> None:
    """Linux 3.10 cannot exchange two directories in one step."""
    if "CAIRN_ETCD_BIN_DIR" not in os.environ:
        return skip("a conversion needs etcd, in CAIRN_ETCD_BIN_DIR")
    member = add(server, "converted")
    with Cluster(server.folder, f"{os.environ['CAIRN_ETCD_BIN_DIR']}/etcd") as outside:
        etcd = Member(outside, member.name, member.client, member.peer).serve()
        etcd.call("kv/put", key=b"key", value=b"value")
        etcd.stop()
    return expect(has_value(member.serve()), "a directory of etcd is converted")
