"""A client that checks the outcome of a guide's steps with etcd's own etcdctl."""

import json
import os
import pathlib
import shlex
from collections.abc import Iterable
from typing import Any

from tests.machines.guides.machines import Machine
from tests.machines.guides.shells import Shell


def etcd_program(name: str, variable: str = "CAIRN_ETCD_BIN_DIR") -> str:
    """The path of a program of etcd, quoted for the shell."""
    return shlex.quote(str(pathlib.Path(os.environ[variable], name).absolute()))


def endpoints(machines: Iterable[Machine], scheme: str = "http") -> list[str]:
    return [f"{scheme}://{machine.address}:2379" for machine in machines]


class Witness:
    def __init__(self, machine: Shell) -> None:
        self.machine = machine
        self.written: set[str] = set()
        self.login = ""

    def etcdctl(self, endpoint: str, words: str) -> str:
        tls = "--cacert certs/ca.crt --cert certs/root.crt --key certs/root.key" if "https" in endpoint else ""
        words += self.login
        self.machine.run(f"env -i {etcd_program('etcdctl')} --endpoints {endpoint} {tls} {words} > response")
        return (self.machine.home / "response").read_text()

    def ask(self, endpoint: str, words: str) -> Any:
        return json.loads(self.etcdctl(endpoint, f"{words} -w json"))

    def check(self, *endpoints: str) -> None:
        """Each endpoint accepts a write, and has all earlier ones."""
        for endpoint in endpoints:
            key = f"witness/{len(self.written)}"
            self.etcdctl(endpoint, f"put {key} value")
            self.written.add(key)
            found = set(self.etcdctl(endpoint, "get witness/ --prefix --keys-only").split())
            assert found == self.written, f"{endpoint} differs in {found ^ self.written}"

    def check_cluster(self, machines: list[Machine], scheme: str = "http") -> None:
        """Also, exactly these machines vote, and advertise their addresses with this scheme."""
        urls = endpoints(machines, scheme)
        self.check(*urls)
        members = self.ask(urls[0], "member list")["members"]
        found = sorted((member["clientURLs"], member["peerURLs"], "isLearner" in member) for member in members)
        assert found == [([url], [url.replace(":2379", ":2380")], False) for url in urls], members
