"""The clients: the process of load.go, and a controller that uses the real API server."""

import collections
import dataclasses
import http.client
import json
import subprocess
import threading
from typing import Any

from tests.common.control_plane import ControlPlane
from tests.kubernetes.production.deployment import MEMBERS, PASSWORD, Deployment, endpoint
from tests.kubernetes.production.monitor import Monitor

NAMESPACE = "/api/v1/namespaces/shop"
PODS = f"{NAMESPACE}/pods"


@dataclasses.dataclass
class Report:
    """See load.go."""

    commands: int = 0
    checks: dict[str, int] = dataclasses.field(default_factory=dict)
    failures: dict[str, dict[str, int]] = dataclasses.field(default_factory=dict)
    slowest: float = 0


class GoClients:
    def __init__(self) -> None:
        self.report = Report()
        self.sent = 0

    def start(self, deployment: Deployment, command: list[str]) -> None:
        flags = [f"--certs={deployment.certs}", f"--password={PASSWORD}", f"--standby={endpoint('standby')}"]
        line = [*command, *flags, *map(endpoint, MEMBERS)]
        self.log = deployment.folder / "clients.log"
        with self.log.open("w") as log:
            self.child = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        deployment.stack.callback(self.child.kill)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.child.stdout or ():
            self.report = Report(**json.loads(line))

    def send(self, *words: object) -> None:
        self.sent += 1
        print(*words, file=self.child.stdin, flush=True)

    def is_done(self) -> bool:
        if self.child.poll() is not None:
            raise RuntimeError(f"the Go clients have exited: {self.log.read_text()[-500:]}")
        return self.report.commands == self.sent


class Controller:
    """Keeps pods in the API server. Each step updates the status of one, and during a rollout replaces it first."""

    REPLICAS = 30

    def __init__(self, monitor: Monitor) -> None:
        self.monitor = monitor
        self.requests = 0
        self.is_rolling_out = False
        # The resource version of each pod, the least recently written first.
        self.versions: collections.OrderedDict[str, str] = collections.OrderedDict()
        self.writing = threading.Lock()

    def start(self, plane: ControlPlane, pause: float) -> str:
        """Returns the key of a running pod."""
        self.plane = plane
        if plane.request("GET", NAMESPACE)[0] == http.HTTPStatus.OK:
            self.call("DELETE", f"{PODS}?gracePeriodSeconds=0")
        else:
            self.call("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
            self.call("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
        name = self.create()
        self.update(name)
        self.monitor.every(pause, self.step)
        return f"/registry/pods/shop/{name}"

    def call(self, method: str, path: str, body: object = None) -> Any:
        self.requests += 1
        return self.plane.call(method, path, body)

    def step(self) -> None:
        try:
            with self.writing:
                if self.is_rolling_out and self.versions:
                    self.call("DELETE", f"{PODS}/{self.versions.popitem(last=False)[0]}?gracePeriodSeconds=0")
                is_complete = len(self.versions) == self.REPLICAS
                self.update(self.versions.popitem(last=False)[0] if is_complete else self.create())
        except (RuntimeError, OSError, http.client.HTTPException) as error:
            self.monitor.fail("requests", f"kube-apiserver: {error}")

    def create(self) -> str:
        return str(self.call("POST", PODS, pod())["metadata"]["name"])

    def update(self, name: str) -> None:
        kinds = ["PodScheduled", "Initialized", "ContainersReady", "Ready"]
        conditions = [{"type": kind, "status": "True", "message": f"probe {self.requests}"} for kind in kinds]
        body = {"status": {"phase": "Running", "conditions": conditions}}
        self.versions[name] = self.call("PATCH", f"{PODS}/{name}/status", body)["metadata"]["resourceVersion"]

    def verify(self) -> None:
        """The API server lists from its watch cache, so this also checks the events."""
        with self.writing:
            listed = [one["metadata"] for one in self.call("GET", PODS)["items"]]
            if lost := self.versions.items() - {(one["name"], one["resourceVersion"]) for one in listed}:
                self.monitor.fail("data", f"kube-apiserver lacks the last write of {len(lost)} pods")


def pod() -> dict[str, object]:
    """A pod with two sidecars. With its defaults, status and managed fields, it is stored in about 10 kB."""
    probe = {"httpGet": {"path": "/healthz", "port": 8080}}
    containers = [
        {
            "name": name,
            "image": f"registry.example/shop/{name}:1.42.7",
            "env": [{"name": f"SERVICE_{n}_URL", "value": f"https://service-{n}.shop.svc:8443"} for n in range(16)],
            "resources": {"requests": {"cpu": "250m", "memory": "256Mi"}, "limits": {"memory": "1Gi"}},
            "livenessProbe": probe,
            "readinessProbe": probe,
        }
        for name in ("web", "proxy", "logs")
    ]
    # fleet.go replaces the placeholder.
    annotations = {"checksum/config": "PLACEHOLDER-FOR-A-CHECKSUM"}
    metadata = {"generateName": "web-", "labels": {"app.kubernetes.io/name": "web"}, "annotations": annotations}
    return {"metadata": metadata, "spec": {"nodeName": "node-1", "containers": containers}}
