"""A release of the chart at a real API server. This module acts on its StatefulSet and Jobs in place of controllers and kubelets."""

import base64
import functools
import json
import pathlib
import re
import signal
import time
from typing import Any

from control_plane import ControlPlane
from pods import Nodes, Pod, output
from suite import PATIENCE, eventually

DATA = "/var/lib/cairn"
DOMAIN = "default.svc.cluster.local"


class Release:
    """The release `cairn`. Its pod N runs on node N + 1, and its Service leads to the first pod."""

    def __init__(self, helm: pathlib.Path, plane: ControlPlane, nodes: Nodes) -> None:
        self.program, self.plane, self.nodes = helm, plane, nodes
        with nodes.hosts.open("a") as hosts:
            hosts.write(f"{nodes.network.address(1)} cairn.{DOMAIN}\n")

    def helm(self, *line: str) -> None:
        """Runs a command of Helm, and returns once the pods are as it has left the StatefulSet."""
        settings = ["--kubeconfig=kubeconfig", f"--timeout={2 * PATIENCE}s"]
        process = self.plane.start("helm", "env", "HOME=.", self.program, *line, *settings)
        while True:
            status = process.child.poll()
            if status:
                raise RuntimeError(f"helm {' '.join(line)}: {self.plane.log('helm')}")
            # The pods come first, so a hook fails if Helm has taken them away before it.
            for one in self.get("statefulsets,jobs")["items"]:
                if one["kind"] == "StatefulSet":
                    self.update_pods(one["spec"])
                elif not one["status"]:
                    self.run_job(one)
            if status == 0:
                return
            time.sleep(0.5)

    def get(self, *what: str) -> Any:
        return json.loads(self.plane.kubectl("get", *what, "--output=json"))

    def environment(self, container: Any, pod: str) -> dict[str, str]:
        found: dict[str, str] = {}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            if secret := source.get("secretKeyRef"):
                value = base64.b64decode(self.get("secret", secret["name"])["data"][secret["key"]]).decode()
            else:
                value = pod if source else re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], variable["value"])
            found[variable["name"]] = value
        return found

    def update_pods(self, spec: Any) -> None:
        """Scales first, and then restarts the outdated pods one by one, the last first."""
        nodes, wanted = self.nodes, range(1, spec["replicas"] + 1)
        (container,) = spec["template"]["spec"]["containers"]
        command = container["command"] + container["args"]

        def start(node: int) -> None:
            name, user = f"cairn-{node - 1}", container["securityContext"]["runAsUser"]
            host, probes = f"{name}.{spec['serviceName']}.{DOMAIN}", ["http://127.0.0.1:2381/readyz"]
            nodes.start(node, Pod(command, [DATA], self.environment(container, name), user, probes, host))

        for node in set(nodes.running) - set(wanted):
            nodes.stop(node, signal.SIGTERM)
            if spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete":
                nodes.lose_volume(node, DATA)
        missing = set(wanted) - set(nodes.running)
        for node in missing:
            start(node)
        nodes.until_ready(*missing)
        for node in reversed(wanted):
            if nodes.pods[node].command != command:
                nodes.stop(node, signal.SIGTERM)
                start(node)
                nodes.until_ready(node)

    def run_job(self, job: Any) -> None:
        """Runs the containers in their order, each until it succeeds, and marks the Job as complete."""
        name, spec, nodes = job["metadata"]["name"], job["spec"]["template"]["spec"], self.nodes
        for container in spec.get("initContainers", []) + spec["containers"]:
            variables = [f"{name}={value}" for name, value in self.environment(container, name).items()]
            inside = [*nodes.network.inside(1), *nodes.image.inside({"/etc/hosts": nodes.hosts}, 0, variables)]
            eventually(functools.partial(output, *inside, *container["command"], *container["args"]))
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": kind, "status": "True"} for kind in ("SuccessCriteriaMet", "Complete")]
        status = {"startTime": now, "completionTime": now, "succeeded": 1, "conditions": conditions}
        self.plane.kubectl(
            "patch", "job", name, "--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}"
        )
