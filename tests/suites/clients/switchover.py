"""Patroni logs in with only a certificate, starts two PostgreSQL servers, and switches over. The argument is Cairn."""

import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import urllib.request

from suites.common.suite import Process, expect, free_port, member_flags, until

PROGRAMS = pathlib.Path(sys.executable).parent
# PostgreSQL refuses to run as root.
UNPRIVILEGED = ["unshare", "--map-user=nobody", "--map-group=65534"] if os.getuid() == 0 else []
USERS = [
    "user add root --no-password",
    "user add patroni --no-password",
    "role add patroni",
    "role grant-permission patroni readwrite /service/ --prefix",
    "user grant-role patroni patroni",
    "auth enable",
]


def run(*command: str | pathlib.Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


class Node:
    """A Patroni with its PostgreSQL."""

    def __init__(self, name: str, folder: pathlib.Path, member: str) -> None:
        self.api, self.file, database = f"127.0.0.1:{free_port()}", folder / f"{name}.yml", f"127.0.0.1:{free_port()}"
        files = {"cacert": f"{folder}/ca.crt", "cert": f"{folder}/patroni.crt", "key": f"{folder}/patroni.key"}
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"hosts": member, "protocol": "https", **files},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {"dcs": {"loop_wait": 1}, "initdb": ["no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": f"{folder}/{name}",
                "pgpass": f"{folder}/{name}.pgpass",
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }
        self.file.write_text(json.dumps(settings))
        self.process = Process([*UNPRIVILEGED, PROGRAMS / "patroni", self.file], folder / f"{name}.log")

    def becomes(self, role: str) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        until(f"{self.file.stem} is the {role}", lambda: opener.open(f"http://{self.api}/{role}").read(), 60)


def switch_over(cairn: str, stack: contextlib.ExitStack) -> None:
    folder, address = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())), f"127.0.0.1:{free_port()}"
    for words in ("server", "client root", "client patroni"):
        run(cairn, "cert", *words.split(), f"--dir={folder}")
    flags = [*member_flags("default", folder / "data", f"https://{address}"), "--client-cert-auth"]
    flags += [
        f"--cert-file={folder}/server.crt",
        f"--key-file={folder}/server.key",
        f"--trusted-ca-file={folder}/ca.crt",
    ]
    member = Process([cairn, *flags], folder / "cairn.log")
    stack.callback(member.kill)
    member.wait_until_ready()
    root = [
        f"--endpoints=https://{address}",
        f"--cacert={folder}/ca.crt",
        f"--cert={folder}/root.crt",
        f"--key={folder}/root.key",
    ]
    for line in USERS:
        run(cairn, *line.split(), *root)

    first = Node("first", folder, address)
    stack.callback(first.process.stop)
    until("Patroni is refused without the flag", lambda: "CommonName" in first.process.output(), 60)
    member.command.append("--json-cert-users=patroni")
    member.restart()
    first.becomes("primary")
    second = Node("second", folder, address)
    stack.callback(second.process.stop)
    second.becomes("replica")
    until("the replica streams", lambda: "streaming" in run(cairn, "get", "/service/shop/members/second", *root), 60)
    run(PROGRAMS / "patronictl", "-c", first.file, "switchover", "--candidate=second", "--force")
    second.becomes("primary")
    first.becomes("replica")
    leader = run(cairn, "get", "/service/shop/leader", "--print-value-only", *root)
    expect(leader == "second", "Patroni has switched over with only a certificate")


def main() -> None:
    with contextlib.ExitStack() as cleanup:
        switch_over(sys.argv[1], cleanup)
