"""Three members and a replica with kubeadm's TLS, under kube-apiserver and seven applications. Each host is a network namespace."""

import contextlib
import dataclasses
import functools
import json
import os
import pathlib
import random
import re
import statistics
import subprocess
from typing import Any

from tests.common.control_plane import TOKEN, ControlPlane
from tests.common.members import Cluster, Member, fetch
from tests.common.namespaces import Network
from tests.common.processes import Process
from tests.common.suite import HUNG, ROOT, eventually, output, until
from tests.processes.benches import kubeadm_member

SOURCES = pathlib.Path(__file__).parent
# The places on the switch after those of the members. The API server runs outside, at the address that ends with 254.
REPLICA, APPLICATIONS, WORKSTATION = 4, 5, 6
# Each round deals these names anew, so that no name gives a cause away.
NAMES = ["billing", "checkout", "gateway", "inventory", "mailer", "search", "shipping"]
# The jobs of clients.go for an application that has the endpoints of all members.
USUAL_JOBS = "work,browse,batch,watch,lock"
# The seconds that a slow disk adds to a sync.
SYNC_DELAY = 0.15


def build(folder: pathlib.Path) -> None:
    """Uses the module and the flags of the reference etcd, whose packages are compiled already."""
    go = ["env", "CGO_ENABLED=0", "GOFLAGS=", "GOWORK=off", "go", "build", "-trimpath", "-buildvcs=false"]
    output(*go, "-o", folder / "clients", SOURCES / "clients.go", cwd=ROOT / "scripts/install/etcd-module")
    delay = f"-DDELAY_MICROSECONDS={SYNC_DELAY * 1e6:.0f}"
    output("cc", "-shared", "-fPIC", delay, "-o", folder / "slow_disk.so", SOURCES / "slow_disk.c")


@dataclasses.dataclass
class Requests:
    """The durations of some requests, and the errors among them."""

    seconds: list[float]
    errors: list[str]

    def quantile(self, share: float) -> float:
        return sorted(self.seconds)[int(share * len(self.seconds))] if self.seconds else 0

    def __str__(self) -> str:
        times = f"median {self.quantile(0.5) * 1e3:.0f} ms, p90 {self.quantile(0.9) * 1e3:.0f} ms"
        failed = f", {len(self.errors)} failed ({statistics.mode(self.errors)[-90:]})" if self.errors else ""
        return f"{len(self.seconds)} requests, {times}{failed}"


@dataclasses.dataclass
class Client:
    """A process of clients.go."""

    name: str
    process: Process

    def records(self, field: str) -> list[dict[str, Any]]:
        lines = self.process.output().split("\n")[:-1]
        return [json.loads(line) for line in lines if line.startswith("{") and f'"{field}":' in line]

    def facts(self, field: str) -> list[str]:
        return [record[field] for record in self.records(field)]

    def requests(self, since: float, *operations: str) -> Requests:
        """The finished requests of these operations, or of all."""
        recent = [one for one in self.records("operation") if one["began"] >= since]
        chosen = [one for one in recent if not operations or one["operation"] in operations]
        return Requests([one["seconds"] for one in chosen], [one["error"] for one in chosen if one["error"]])


class Stage(Cluster):
    """`folder` has the data, and `logs` gets the output of the processes. Nothing runs before `open`."""

    def __init__(self, folder: pathlib.Path, logs: pathlib.Path, binary: str) -> None:
        environment = {"PATH": os.environ["PATH"], "ETCD_CLUSTER_SECRET": os.urandom(32).hex()}
        flags = [*kubeadm_member.FLAGS, "--listen-metrics-urls=http://0.0.0.0:2381"]
        super().__init__(folder, binary, *flags, environment=environment)
        self.logs = logs
        self.network = self.enter_context(contextlib.closing(Network(WORKSTATION, "10.0.0")))
        self.voters = [self.server(f"m{place}", place) for place in range(1, REPLICA)]
        self.servers = [*self.voters, self.server("replica", REPLICA)]
        # By the name of a server, the application that uses only that server.
        self.pinned: dict[str, Client] = {}
        # The applications that use all members. The first one is the culprit, if a client is the cause.
        self.roaming: list[Client] = []

    def host(self, place: int) -> list[str]:
        """The words that run a command at a place. `ip netns exec` would hide the control groups from it."""
        return ["nsenter", f"--net=/run/netns/{self.network.name(place)}"]

    def server(self, name: str, place: int) -> Member:
        url = f"https://{self.network.address(place)}"
        disk = ["env", f"LD_PRELOAD={self.folder}/slow_disk.so", f"SLOW_DISK={self.folder}/{name}.slow"]
        member = Member(self, name, f"{url}:2379", f"{url}:2380", [*self.host(place), *disk])
        member.log = self.logs / member.log.name
        return member

    def place(self, server: Member) -> int:
        return self.servers.index(server) + 1

    def open(self, kubernetes: pathlib.Path) -> None:
        build(self.folder)
        addresses = [self.network.address(self.place(server)) for server in self.servers]
        kubeadm_member.make_keys(self.folder / "keys", addresses, [*NAMES, "kube-apiserver-etcd-client", "operator"])
        self.found(self.voters)
        self.servers[-1].launch(f"--replica-of={','.join(voter.peer for voter in self.voters)}").wait_until_ready()
        self.run(*self.application_line(NAMES[0], self.voters, "fill"))
        for name in NAMES:
            limits = [f"--prefix=/{name}/", "--quota=50MiB", "--write-rate=30KiB"]
            self.run(*self.workstation(), "tenant", "set", name, *limits)
        own = "../keys/kube-apiserver-etcd-client"
        flags = ["--etcd-cafile=../keys/ca.crt", f"--etcd-certfile={own}.crt", f"--etcd-keyfile={own}.key"]
        # No controller creates the service account that pods would need.
        flags.append("--disable-admission-plugins=ServiceAccount")
        endpoints = [voter.client for voter in self.voters]
        plane = ControlPlane(self.folder / "kubernetes", kubernetes, self.binary, endpoints=endpoints, flags=flags)
        self.enter_context(plane)
        for namespace in "default", "kube-node-lease":
            until(f"{namespace} exists", functools.partial(plane.call, "GET", f"/api/v1/namespaces/{namespace}"))
        line = [str(self.folder / "clients"), f"--endpoints=https://127.0.0.1:{plane.port}", f"--token={TOKEN}"]
        self.nodes = self.client_process("nodes", line)
        self.nodes.process.wait_until_ready()

    def workstation(self) -> list[str]:
        """The words that run `cairn` as the operator."""
        keys = self.folder / "keys"
        endpoints = ",".join(voter.client for voter in self.voters)
        variables = {"ENDPOINTS": endpoints, "CACERT": keys / "ca.crt"}
        variables |= {"CERT": keys / "operator.crt", "KEY": keys / "operator.key"}
        settings = [f"ETCDCTL_{name}={value}" for name, value in variables.items()]
        return [*self.host(WORKSTATION), "env", *settings, self.binary]

    def operate(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a command as the operator. It may fail, as `status` does when it finds a problem."""
        line = [*self.workstation(), *words]
        return subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HUNG, check=False)

    def application_line(self, name: str, servers: list[Member], jobs: str) -> list[str]:
        endpoints = ",".join(server.client for server in servers)
        flags = [f"--name={name}", f"--endpoints={endpoints}", f"--jobs={jobs}"]
        return [*self.host(APPLICATIONS), str(self.folder / "clients"), *flags]

    def client_process(self, name: str, line: list[str]) -> Client:
        process = Process(line, self.logs / f"{name}.log", cwd=self.folder)
        client = Client(name, process)
        process.is_ready = lambda: client.records("ready")
        self.adopt(name, process)
        return client

    def applications(self) -> list[Client]:
        return [*self.pinned.values(), *self.roaming]

    def start_applications(self, chance: random.Random, culprit_jobs: str, hot_key: str) -> None:
        names = iter(chance.sample(NAMES, len(NAMES)))

        def start(servers: list[Member], jobs: str) -> Client:
            name = next(names)
            return self.client_process(name, [*self.application_line(name, servers, jobs), f"--hot-key={hot_key}"])

        self.pinned = {server.name: start([server], "work,watch") for server in self.servers}
        self.roaming = [start(self.voters, jobs) for jobs in (culprit_jobs, f"{USUAL_JOBS},publish", USUAL_JOBS)]
        for application in self.applications():
            application.process.wait_until_ready()

    def reset(self, chance: random.Random) -> None:
        """Ends the applications, and restarts one server after the other, so that none remembers an earlier cause."""
        for application in self.applications():
            application.process.kill()
        # The lock of a killed application would otherwise stay until its lease expires.
        eventually(lambda: self.run(*self.workstation(), "del", "--prefix", "/locks/"))
        for server in chance.sample(self.servers, len(self.servers)):
            server.restart()
        for server in self.servers:
            until(f"{server.name} is ready", functools.partial(self.page, server, "/readyz"))

    def page(self, server: Member, path: str) -> str:
        return fetch(f"http://{self.network.address(self.place(server))}:2381", path, seconds=10)

    def metric(self, server: Member, name: str) -> float:
        """`name` includes the labels of the series."""
        (value,) = re.findall(rf"^{re.escape(name)} (\S+)$", self.page(server, "/metrics"), re.MULTILINE)
        return float(value)

    def leader(self) -> Member:
        def find() -> Member:
            for voter in self.voters:
                if not is_stopped(voter) and self.metric(voter, "etcd_server_is_leader"):
                    return voter
            raise RuntimeError("no member leads")

        return eventually(find)


def stat(process: Process) -> list[str]:
    """The fields of /proc/PID/stat from the state on."""
    return pathlib.Path(f"/proc/{process.child.pid}/stat").read_text().rpartition(")")[2].split()


def is_stopped(process: Process) -> bool:
    return stat(process)[0] == "T"
