"""Opens 10,000 connections with 100 watches each, and checks that the operator's commands stay quick and within the memory limit.

  scripts/test/system exec many-clients [--binary CAIRN]

The clients write HTTP/2 frames themselves, since 10,000 clients of a library would need more memory than the member.
"""

import argparse
import json
import os
import pathlib
import re
import resource
import socket
import subprocess
import tempfile
import time

from tests.common.suite import TARGET, eventually, expect, finish, free_port, output, until

CONNECTIONS = 10_000
WATCHES = 100
MEMORY_LIMIT_MIB = 2_048
LONGEST_SECONDS = 5
COMMANDS = [
    "clients",
    "clients --limit 0",
    "clients --limit 0 --watches -w json",
    "clients /apps/17/",
    "slow --since 1h",
    "top --once --by client",
    "locks",
    "settings",
    "status",
]

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS = 0, 1, 4
END_HEADERS = 4


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def short(content: bytes) -> bytes:
    """Fewer than 127 bytes after their length, as in both HPACK and protobuf."""
    return bytes([len(content)]) + content


def watch_stream(number: int) -> bytes:
    """All bytes of a connection that watches WATCHES keys of its own."""
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/etcdserverpb.Watch/Watch",
        ":authority": "cairn",
        "content-type": "application/grpc",
        "user-agent": f"app-{number}",
    }
    head = b"".join(b"\0" + short(name.encode()) + short(value.encode()) for name, value in fields.items())
    # The first field of a WatchRequest is a WatchCreateRequest, whose first field is the key.
    requests = (b"\x0a" + short(b"\x0a" + short(f"/apps/{number}/{key}".encode())) for key in range(WATCHES))
    body = b"".join(b"\0" + len(request).to_bytes(4, "big") + request for request in requests)
    return PREFACE + frame(SETTINGS, 0, 0, b"") + frame(HEADERS, END_HEADERS, 1, head) + frame(DATA, 0, 1, body)


def mebibytes(member: int, field: str) -> int:
    status = pathlib.Path(f"/proc/{member}/status").read_text()
    return int(re.findall(rf"{field}:\s+(\d+)", status)[0]) // 1_024


def measure(cairn: list[str], port: int, member: int) -> None:
    eventually(lambda: output(*cairn, "put", "key", "value"))
    connections = []
    for number in range(CONNECTIONS):
        connections.append(socket.create_connection(("127.0.0.1", port)))
        connections[-1].sendall(watch_stream(number))

    def watches() -> int:
        return int(json.loads(output(*cairn, "clients", "--limit=1", "-wjson")).get("watch_count", 0))

    until("all watches exist", lambda: watches() == CONNECTIONS * WATCHES)
    print(f"{CONNECTIONS * WATCHES:,} watches occupy {mebibytes(member, 'VmRSS')} MiB.")
    for command in COMMANDS:
        began = time.monotonic()
        printed = output(*cairn, *command.split())
        took = time.monotonic() - began
        peak = mebibytes(member, "VmHWM")
        print(f"{took:5.2f} s {peak:5} MiB at the peak {len(printed):9,} bytes  cairn {command}")
        expect(took < LONGEST_SECONDS and peak < MEMORY_LIMIT_MIB, f"`cairn {command}` stays within its limits")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    binary = os.environ.get("CAIRN_BIN", str(TARGET / "release/cairn"))
    parser.add_argument("--binary", default=binary, help="[default: CAIRN_BIN, or the release build]")
    binary = parser.parse_args().binary
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    port = free_port()
    url, peer_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as folder:
        flags = {
            "data-dir": folder,
            "listen-client-urls": url,
            "advertise-client-urls": url,
            "listen-peer-urls": peer_url,
            "memory-limit": f"{MEMORY_LIMIT_MIB}MiB",
            "log-level": "error",
        }
        member = subprocess.Popen([binary, *(f"--{name}={value}" for name, value in flags.items())])
        try:
            measure([binary, f"--endpoints={url}"], port, member.pid)
        finally:
            member.kill()
            member.wait()
    finish()
