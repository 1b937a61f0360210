"""Patroni logs in with only a certificate, starts two PostgreSQL servers, and switches over. The argument is Cairn."""

import json
import os
import pathlib
import sys
import tempfile

from tests.common.members import Cluster, Member, fetch, local_url
from tests.common.processes import Process
from tests.common.suite import expect, free_port, until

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
        until(f"{self.file.stem} is the {role}", lambda: fetch(f"http://{self.api}", f"/{role}"), 60)


def switch_over(cluster: Cluster) -> None:
    folder = cluster.folder
    for words in ("server", "client root", "client patroni"):
        cluster.run(cluster.client, "cert", *words.split(), f"--dir={folder}")
    member = Member(cluster, client=local_url("https"))
    member.serve("--client-cert-auth", "--cert-file=server.crt", "--key-file=server.key", "--trusted-ca-file=ca.crt")
    cluster.client_flags = ["--cacert=ca.crt", "--cert=root.crt", "--key=root.key"]
    for line in USERS:
        member.cairn(*line.split())

    first = Node("first", folder, member.address)
    cluster.callback(first.process.stop)
    until("Patroni is refused without the flag", lambda: "CommonName" in first.process.output(), 60)
    member.command.append("--json-cert-users=patroni")
    member.restart()
    first.becomes("primary")
    second = Node("second", folder, member.address)
    cluster.callback(second.process.stop)
    second.becomes("replica")
    until("the replica streams", lambda: "streaming" in member.cairn("get", "/service/shop/members/second"), 60)
    cluster.run(PROGRAMS / "patronictl", "-c", first.file, "switchover", "--candidate=second", "--force")
    second.becomes("primary")
    first.becomes("replica")
    leader = member.cairn("get", "/service/shop/leader", "--print-value-only").strip()
    expect(leader == "second", "Patroni has switched over with only a certificate")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, Cluster(pathlib.Path(folder), sys.argv[1]) as cluster:
        switch_over(cluster)
