"""Runs Cairn with glibc 2.17 and the system calls of Linux 3.10, as CentOS 7 has them.

  scripts/test/old-servers                  builds a binary against that glibc, without optimisation
  scripts/test/old-servers --binary PATH    a binary of scripts/package

Three members find each other by names from /etc/hosts and from DNS, survive a crash, and are restored from their backups.
With CAIRN_ETCD_BIN_DIR, a directory of etcd is converted too. Needs root, and what scripts/install/sysroot needs.
"""

import argparse
import contextlib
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

from suites.common.suite import (
    HUNG,
    LAUNCH,
    PATIENCE,
    ROOT,
    TARGET,
    Process,
    eventually,
    expect,
    finish,
    free_port,
    isolate,
    member_flags,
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
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        server = Server(pathlib.Path(folder), sysroot, binary, stack)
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


class Server:
    """A root directory with nothing but the old libraries and the binary."""

    def __init__(
        self, root: pathlib.Path, sysroot: pathlib.Path, binary: pathlib.Path, stack: contextlib.ExitStack
    ) -> None:
        self.root, self.stack = root, stack
        shutil.copytree(sysroot / "lib64", root / "lib64", symlinks=True)
        (root / "lib").symlink_to("lib64")
        shutil.copy(binary, root / "cairn")
        for directory in ("etc", "tmp", "backups"):
            (root / directory).mkdir()
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost {NAMES[0]}\n")
        (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
        self.cairn = [*LAUNCH, "old-server", str(root), "/cairn"]

    def start(self, name: str, *flags: str, program: str = "") -> Process:
        process = Process([*([program] if program else self.cairn), *flags], self.root / f"{name}.log")
        self.stack.callback(process.kill)
        return process

    def ctl(self, url: str, *words: str) -> str:
        flags = [f"--endpoints={url}", f"--command-timeout={PATIENCE}s"]
        return eventually(lambda: output(*self.cairn, "ctl", *flags, *words))

    def has_value(self, url: str) -> bool:
        return self.ctl(url, "get", "key", "--print-value-only") == "value\n"


def test_memory(server: Server) -> None:
    flags = member_flags("locked", pathlib.Path("/locked"), f"http://127.0.0.1:{free_port()}")
    command = ["env", "MIMALLOC_VERBOSE=1", *server.cairn, *flags, "--memory-mlock"]
    log = subprocess.run(command, capture_output=True, text=True, timeout=HUNG, check=False).stderr
    expect("mimalloc" in log, "the allocator is mimalloc")
    expect("use Linux 4.4 or later" in log, "--memory-mlock is refused with the version that it needs")


def test_cluster(server: Server) -> None:
    peers = {name: free_port() for name in NAMES}
    urls = [f"http://127.0.0.1:{free_port()}" for _ in NAMES]
    common = ["--initial-cluster=" + ",".join(f"{name}=https://{name}:{port}" for name, port in peers.items())]
    common += ["--peer-auto-tls", "--compression=zstd", "--backup-url=file:///backups"]
    members = []
    for (name, port), url in zip(peers.items(), urls, strict=True):
        own = member_flags(name, pathlib.Path("/", name), url, f"https://{name}:{port}")
        members.append(server.start(name, *own, f"--listen-peer-urls=https://127.0.0.1:{port}", *common))
    for member in members:
        member.wait_until_ready()
    server.ctl(urls[0], "put", "key", "value")
    expect(all(map(server.has_value, urls)), "members find each other by /etc/hosts and by DNS")
    expect(server.has_value(urls[0].replace("127.0.0.1", NAMES[1])), "so does the client")

    members[0].restart(signal.SIGKILL)
    server.ctl(urls[0], "defrag")
    expect(server.has_value(urls[0]), "a member survives a crash and a defragmentation")

    eventually(lambda: output(*server.cairn, "backup", "now", f"--endpoints={','.join(urls)}"))
    for member in members:
        member.stop()
    flags = member_flags("restored", pathlib.Path("/restored"), urls[0])
    of_restore = [flag for flag in flags if flag.startswith(("--name", "--data-dir", "--initial"))]
    output(*server.cairn, "restore", "file:///backups", *of_restore)
    server.start("restored", *flags).wait_until_ready()
    expect(server.has_value(urls[0]), "a backup is restored")


def test_conversion(server: Server) -> None:
    """Linux 3.10 cannot exchange two directories in one step."""
    if "CAIRN_ETCD_BIN_DIR" not in os.environ:
        return skip("a conversion needs etcd, in CAIRN_ETCD_BIN_DIR")
    url = f"http://127.0.0.1:{free_port()}"
    flags = member_flags("converted", server.root / "converted", url)
    etcd = server.start("etcd", *flags, program=f"{os.environ['CAIRN_ETCD_BIN_DIR']}/etcd")
    server.ctl(url, "put", "key", "value")
    etcd.stop()
    server.start("converted", *flags, "--data-dir=/converted").wait_until_ready()
    return expect(server.has_value(url), "a directory of etcd is converted")
