"""Pods without Kubernetes: what a kubelet does with them, done with an image's files in network namespaces."""

import dataclasses
import functools
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys

import containers
import namespaces
from suite import PATIENCE, Process, eventually


@dataclasses.dataclass
class Pod:
    """What a manifest says that a kubelet acts on."""

    command: list[str]
    # Where the container has volumes.
    volumes: list[str]
    environment: dict[str, str] = dataclasses.field(default_factory=dict)
    user: int = 0
    # What its readiness and startup probes ask.
    probes: list[str] = dataclasses.field(default_factory=list)
    # Its name in the DNS, if it has one.
    host: str = ""


class Nodes:
    """Nodes with one pod each, numbered as the namespaces of the network."""

    def __init__(self, image: containers.Image, network: namespaces.Network, folder: pathlib.Path) -> None:
        self.image, self.network, self.folder = image, network, folder
        self.pods: dict[int, Pod] = {}
        self.running: dict[int, Process] = {}
        folder.mkdir()
        # All containers see it, and what is added to it.
        self.hosts = folder / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")

    def volume(self, node: int, place: str) -> pathlib.Path:
        return self.folder / str(node) / place.lstrip("/")

    def start(self, node: int, pod: Pod) -> None:
        self.pods[node] = pod
        if pod.host and pod.host not in self.hosts.read_text():
            with self.hosts.open("a") as hosts:
                hosts.write(f"{self.network.address(node)} {pod.host}\n")
        for place in pod.volumes:
            volume = self.volume(node, place)
            volume.mkdir(parents=True, exist_ok=True)
            # A volume belongs to root, and to the group of its pod.
            os.chown(volume, 0, pod.user)
            volume.chmod(0o775)
        self.running[node] = Process(self.inside(node, *pod.command), self.folder / f"log-{node}")

    def stop(self, node: int, how: signal.Signals) -> None:
        self.running.pop(node).stop(how, PATIENCE)

    def lose_volume(self, node: int, place: str) -> None:
        shutil.rmtree(self.volume(node, place))

    def inside(self, node: int, *line: str) -> list[str]:
        """The command line that runs another one in the container of a pod, as `kubectl exec` does."""
        pod = self.pods[node]
        volumes = {place: self.volume(node, place) for place in pod.volumes}
        expanded = [re.sub(r"\$\((\w+)\)", lambda name: pod.environment.get(name[1], name[0]), word) for word in line]
        variables = [f"{name}={value}" for name, value in pod.environment.items()]
        container = self.image.inside({**volumes, "/etc/hosts": self.hosts}, pod.user, variables)
        return [*self.network.inside(node), *container, *expanded]

    def until_ready(self, *nodes: int) -> None:
        ask = "import sys, urllib.request as r; [r.urlopen(url, timeout=5) for url in sys.argv[1:]]"
        for node in nodes:
            command = [*self.network.inside(node), sys.executable, "-c", ask, *self.pods[node].probes]
            try:
                eventually(functools.partial(output, *command))
            except RuntimeError as error:
                log = (self.folder / f"log-{node}").read_text().splitlines()
                raise RuntimeError(f"node {node} does not become ready:\n" + "\n".join(log[-20:])) from error

    def close(self) -> None:
        for process in self.running.values():
            process.kill()


def output(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout
