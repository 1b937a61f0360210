"""Runs the command lines of the Helm chart's pods and Jobs as processes, in a network of their own, and checks that a release
with a password never serves a client without it.

  scripts/test/system exec chart-pods "$(scripts/install/helm)" target/debug/cairn
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from typing import Any

from tests.common.suite import ROOT, THIS_COMMAND

CHART = ROOT / "scripts/kubernetes/cairn"
POD_ADDRESSES = {"cairn-0": "127.0.0.10", "cairn-1": "127.0.0.11", "cairn-2": "127.0.0.12", "replica": "127.0.0.13"}
HOSTS = "127.0.0.1 localhost\n127.0.0.10 cairn.n.svc.cluster.local\n" + "".join(
    f"{address} {pod}.cairn-headless.n.svc.cluster.local\n" for pod, address in POD_ADDRESSES.items()
)
# A chart that turns a manifest into JSON, since Python reads no YAML.
READER = {
    "Chart.yaml": "apiVersion: v2\nname: reader\nversion: 1.0.0\n",
    "templates/all.yaml": '{{ range splitList "\\n---\\n" (.Files.Get "manifest") }}\n---\n{{ fromYaml . | toJson }}{{ end }}',
}


def succeeds(pod: str, port: int, path: str, body: str | None = None) -> bool:
    with contextlib.closing(http.client.HTTPConnection(POD_ADDRESSES[pod], port, timeout=2)) as connection:
        try:
            connection.request("POST" if body else "GET", path, body)
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False


class Release:
    """What Helm and a kubelet do."""

    def __init__(self, helm: pathlib.Path, binary: pathlib.Path, folder: pathlib.Path, members: int) -> None:
        self.helm, self.binary, self.folder, self.chart = helm, binary, folder, CHART
        self.pods = [f"cairn-{at}" for at in range(members)] + ["replica"]
        self.values = {"replicaCount": str(members), "readReplicas": "1", "backup.existingClaim": "c"}
        self.values |= {"auth.members.existingSecret": "members", "readinessProbe.initialDelaySeconds": "0"}
        self.objects: list[dict[str, Any]] = []
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def render(self, values: dict[str, str]) -> None:
        self.values |= values
        sets = [f"--set={name}={value}" for name, value in self.values.items()]
        template = [str(self.helm), "template", "--namespace=n", "--kube-version=1.31.0", "cairn"]
        manifest = subprocess.check_output([*template, self.chart, *sets], text=True)
        for name, text in (READER | {"manifest": manifest}).items():
            (self.folder / "reader/templates").mkdir(parents=True, exist_ok=True)
            (self.folder / "reader" / name).write_text(text)
        lines = subprocess.check_output([*template, self.folder / "reader"], text=True).splitlines()
        self.objects = [json.loads(line) for line in lines if line.startswith('{"')]

    def find(self, kind: str, name: str) -> Any:
        return next(one for one in self.objects if one["kind"] == kind and one["metadata"]["name"].startswith(name))

    def spawn(self, kind: str, name: str, pod: str) -> subprocess.Popen[bytes]:
        (container,) = self.find(kind, name)["spec"]["template"]["spec"]["containers"]
        env = {"CAIRN_IMAGE": "1", "ETCD_BCRYPT_COST": "4"}

        def expand(text: str) -> str:
            text = text.replace("/var/lib/cairn", f"{self.folder}/volumes/{pod}")
            text = text.replace("///backups", f"//{self.folder}/backups").replace("0.0.0.0", POD_ADDRESSES.get(pod, ""))
            return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)

        for variable in container["env"]:
            secret = variable.get("valueFrom", {}).get("secretKeyRef")
            if size := variable.get("valueFrom", {}).get("configMapKeyRef"):
                env[variable["name"]] = self.find("ConfigMap", size["name"])["data"][size["key"]]
            elif not secret:
                env[variable["name"]] = expand(variable.get("value", pod))
            elif secret["name"] == "members":
                env[variable["name"]] = "f4b7c1d09e2a4c6b8d3f5a7e9c1b2d4f"
            else:
                data = self.find("Secret", secret["name"])["data"]
                env[variable["name"]] = base64.b64decode(data[secret["key"]]).decode()
        with (self.folder / f"{pod}.log").open("a") as log:
            words = container["command"] + [expand(word) for word in container["args"]]
            return subprocess.Popen(words, executable=self.binary, env=env, stdout=log, stderr=log)

    def start(self, *pods: str) -> None:
        """Starts pods, and restarts those that exit, until all are ready."""
        deadline = time.monotonic() + 120
        while waiting := [pod for pod in pods if not succeeds(pod, 2381, "/readyz")]:
            self.expect(time.monotonic() < deadline, f"{waiting} become ready")
            for pod in waiting:
                if pod not in self.processes or self.processes[pod].poll() is not None:
                    self.processes[pod] = self.spawn("Deployment" if pod == "replica" else "StatefulSet", "cairn", pod)
            time.sleep(0.2)

    def kill(self, *pods: str) -> None:
        for process in [self.processes.pop(pod) for pod in pods]:
            process.kill()
            process.wait()

    def lose_volumes(self) -> None:
        self.kill(*self.pods)
        shutil.rmtree(self.folder / "volumes")

    def upgrade(self, values: dict[str, str]) -> None:
        self.render(values)
        for pod in reversed(self.pods):
            self.processes[pod].terminate()
            self.processes[pod].wait(60)
            self.start(pod)
        self.run_job("cairn-auth")

    def run_job(self, name: str) -> None:
        self.expect(self.spawn("Job", name, "job").wait(180) == 0, f"the Job {name} succeeds")

    def cairn(self, *words: str, text: str = "") -> str:
        endpoints = ",".join(f"{POD_ADDRESSES[pod]}:2379" for pod in self.pods[:-1])
        line = [str(self.binary), *words, f"--endpoints={endpoints}", "--dial-timeout=60s", "--command-timeout=60s"]
        return subprocess.check_output(line, input=text, text=True, env={})

    @contextlib.contextmanager
    def closed(self, when: str) -> Iterator[None]:
        """A client without a password keeps trying each pod, and tries once more at the end."""
        is_over, served = threading.Event(), set()

        def knock(pod: str) -> None:
            is_last = False
            while not is_last:
                is_last = is_over.wait(0.02)
                if succeeds(pod, 2379, "/v3/kv/range", '{"key": "aw==", "serializable": true}'):
                    served.add(pod)

        clients = [threading.Thread(target=knock, args=[pod]) for pod in self.pods]
        for client in clients:
            client.start()
        try:
            yield
        finally:
            is_over.set()
            for client in clients:
                client.join()
        self.expect(not served, f"{sorted(served)} need the password {when}")

    def expect(self, holds: bool, claim: str) -> None:
        if not holds:
            for log in sorted(self.folder.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
            sys.exit(f"with the pods {self.pods}, it is not true that {claim}")


def from_the_start(release: Release) -> None:
    # Secrets often end with a line break, which the pods and the Jobs must treat alike.
    release.render({"auth.rbac.rootPassword": "first\n"})
    with release.closed("before the hook"):
        release.start(*release.pods)
        release.run_job("cairn-auth")
        release.run_job("cairn-prepare")
    with release.closed("while the password changes"):
        release.cairn("user", "passwd", "root", "--interactive=false", "--user=root:first\n", text="second\n")
        release.upgrade({"auth.rbac.rootPassword": "second"})
    with release.closed("after the loss of the volumes"):
        release.lose_volumes()
        shutil.rmtree(release.folder / "backups")
        release.start(*release.pods)
        release.cairn("put", "k", "v", "--user=root:second")


def added_later(release: Release) -> None:
    release.render({})
    release.start(*release.pods)
    release.cairn("put", "k", "kept")
    release.cairn("backup", "now")
    shutil.copytree(release.folder / "backups", release.folder / "open")
    release.upgrade({"auth.rbac.rootPassword": "late", "backup.restoreIfEmpty": "true"})
    release.expect("kept" in release.cairn("get", "k", "--user=root:late"), "the data stays")
    with release.closed("after the restore of a backup without one"):
        release.lose_volumes()
        shutil.rmtree(release.folder / "backups")
        (release.folder / "open").rename(release.folder / "backups")
        release.start(*release.pods)
        release.expect("kept" in release.cairn("get", "k", "--user=root:late"), "the data is restored")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("helm", type=pathlib.Path)
    parser.add_argument("binary", type=pathlib.Path)
    options = parser.parse_args()
    if os.getpid() != 1:
        # All processes and mounts in there end with the suite.
        isolated = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        if subprocess.run([*isolated, "true"], check=False).returncode != 0:
            print("SKIPPED: namespaces need Linux and root")
            sys.exit(77)
        os.execvp("unshare", [*isolated, *THIS_COMMAND])
    with tempfile.NamedTemporaryFile("w") as hosts:
        print(HOSTS, file=hosts, flush=True)
        subprocess.run(["mount", "--bind", hosts.name, "/etc/hosts"], check=True)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        for members in (1, 3):
            for scenario in (from_the_start, added_later):
                with tempfile.TemporaryDirectory() as folder:
                    release = Release(options.helm, options.binary.resolve(), pathlib.Path(folder), members)
                    try:
                        scenario(release)
                    finally:
                        release.kill(*release.processes)
                print(f"chart-pods: {scenario.__name__} with {members} members: ok", flush=True)
