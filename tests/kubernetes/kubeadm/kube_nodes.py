"""Nodes with containerd, the kubelet and kubeadm, each in namespaces of its own.

A node's root is an unused user of the machine. The kernel therefore refuses the global settings that the kubelet and kube-proxy
write when they start, such as `kernel.panic`.
"""

import dataclasses
import itertools
import json
import os
import pathlib
import re
import shutil
import string
import subprocess
import time
import uuid
from typing import Any

from tests.common.suite import HUNG, ROOT, eventually, until
from tests.kubernetes.kubeadm.node_images import image_of

HERE = pathlib.Path(__file__).resolve().parent
FIRST_ID = 1_900_000_000
COMPONENTS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")


def block(page: str, part: str) -> str:
    """The only block of a guide that contains `part`."""
    blocks: list[str] = re.findall(r"```\w+\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    (found,) = (text for text in blocks if part in text)
    return found


# The part of the ClusterConfiguration that selects Cairn, and the image that it names.
SETTINGS = block("kubernetes.md", "imageRepository:")
IMAGE = "/etcd:".join(re.findall(r"image\w+: (\S+)", SETTINGS))


def resource(kind: str, name: str, spec: object) -> dict[str, object]:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def host(*command: str | pathlib.Path) -> str:
    return subprocess.check_output(command, text=True).strip()


@dataclasses.dataclass
class Site:
    """The network of the nodes. The caller has network, mount and PID namespaces of its own."""

    folder: pathlib.Path
    # The directory of scripts/install/kubeadm.
    tools: pathlib.Path
    binary: pathlib.Path
    # The major version of Helm.
    helm: int

    def __post_init__(self) -> None:
        self.numbers = itertools.count(1)
        self.folder.chmod(0o711)
        for line in ("link add nodes up type bridge", "address add 10.0.0.254/24 dev nodes"):
            host("ip", *line.split())
        flags = ["--compression=0", f"--binary={self.binary}", f"--output={self.folder}"]
        self.image = pathlib.Path(host(ROOT / "scripts/package", "image", *flags))


class Node:
    def __init__(self, site: Site, release: str) -> None:
        """`release` is `old` or `new`."""
        self.site, self.release, self.number = site, release, next(site.numbers)
        self.joined: Node | None = None
        self.name, self.address = f"node-{self.number}", f"10.0.0.{self.number}"
        self.root, self.owner = site.folder / self.name, FIRST_ID + 65536 * self.number
        self.make_root()
        self.boot()
        self.load(site.image.read_bytes())
        self.run(f"ctr images tag $(ctr images list -q | grep /cairn:) {IMAGE}")
        self.install(release)

    def make_root(self) -> None:
        shared = {path: pathlib.Path("/", path) for path in ("usr", "dev", "etc/alternatives")}
        shared |= {f"opt/{tool.name}": tool for tool in self.site.tools.iterdir()}
        for path in (*shared, "etc/cni/net.d", "mnt", "proc", "run", "sys", "tmp", "var/log"):
            (self.root / path).mkdir(parents=True)
        for name in ("bin", "sbin", "lib", "lib64"):
            (self.root / name).symlink_to(f"usr/{name}")
        (self.root / "var/run").symlink_to("../run")
        shutil.copytree(HERE / "node", self.root / "opt/node")
        shutil.copy(self.site.binary, self.root / "opt/node/cairn")
        shutil.copytree(ROOT / "scripts/kubernetes", self.root / "scripts/kubernetes")
        # Each new pod gets the next address, never the one that has just become free.
        addresses = {"type": "host-local", "subnet": f"10.244.{self.number}.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
        files = {
            "cni/net.d/pods.conf": json.dumps(
                {"cniVersion": "1.0.0", "name": "pods", "type": "ptp", "ipam": addresses}
            ),
            "hosts": f"127.0.0.1 localhost\n{self.address} {self.name}",
            "machine-id": uuid.uuid4().hex,
            "passwd": "root:x:0:0::/tmp:/bin/sh",
            "resolv.conf": "nameserver 127.0.0.1",
        }
        for name, text in files.items():
            (self.root / "etc" / name).write_text(text + "\n")
        host("chown", "-R", f"{self.owner}:{self.owner}", self.root)
        for path, source in shared.items():
            host("mount", "--rbind", "--read-only", source, self.root / path)

    def boot(self) -> None:
        namespaces = ["--user", "--net", "--mount", "--uts", "--ipc", "--pid", "--kill-child", "--keep-caps"]
        # The shell waits until its user is mapped, and until it has a network.
        as_root = "setpriv --reuid=0 --regid=0 --clear-groups --inh-caps=-all --pdeathsig=keep"
        script = f"read _ && exec {as_root} opt/node/boot {self.name} {self.address}"
        with (self.root / "var/log/containerd.log").open("w") as log:
            self.process = subprocess.Popen(
                ["unshare", *namespaces, "sh", "-c", script],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=self.root,
                env=self.environment(),
            )
        children = pathlib.Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        until(f"{self.name} has namespaces", children.read_text)
        self.pid = children.read_text().strip()
        for ids in ("uid_map", "gid_map"):
            pathlib.Path("/proc", self.pid, ids).write_text(f"0 {self.owner} 65536")
        host("ip", *f"link add {self.name} up master nodes type veth peer eth0 netns {self.pid}".split())
        assert self.process.stdin
        os.write(self.process.stdin.fileno(), b"\n")
        until(f"containerd runs on {self.name}", lambda: "successfully booted" in pathlib.Path(log.name).read_text())

    def environment(self) -> dict[str, str]:
        return {
            "PATH": f"/opt/node:/opt/{self.release}:/opt/etcd:/opt/coredns:/opt/helm-{self.site.helm}:/usr/sbin:/usr/bin",
            "HOME": "/tmp",
            "KUBECONFIG": "/etc/kubernetes/admin.conf",
            "CONTAINERD_NAMESPACE": "k8s.io",
        }

    def run(self, script: str, stdin: bytes = b"") -> str:
        """Runs lines of sh as the node's root, until one fails."""
        command = ["nsenter", "--all", f"--target={self.pid}", "sh", "-ec", script.replace("sudo ", "")]
        ran = subprocess.run(
            command, input=stdin, env=self.environment(), capture_output=True, timeout=3 * HUNG, check=False
        )
        with (self.root / "var/log/commands.log").open("ab") as log:
            log.write(f"{time.strftime('%T')} $ {script}\n".encode() + ran.stdout + ran.stderr)
        if ran.returncode != 0:
            raise RuntimeError(f"{self.name}: {script}\n{(ran.stdout + ran.stderr).decode()[-4_000:]}")
        return ran.stdout.decode().strip()

    def retry(self, script: str) -> str:
        return eventually(lambda: self.run(script), seconds=HUNG)

    def get(self, what: str) -> Any:
        return json.loads(self.run(f"kubectl get {what} --output=json"))

    def apply(self, *objects: object) -> None:
        self.run("kubectl apply -f -", "\n".join(map(json.dumps, objects)).encode())

    def load(self, image: bytes) -> None:
        self.run("ctr images import -", image)

    def install(self, release: str) -> None:
        """Installs the programs and images of a release of Kubernetes."""
        self.release = release
        self.version = self.run("kubeadm version --output=short")
        listed = self.run(
            f"kubeadm config images list --kubernetes-version={self.version} --image-repository=kubernetes.example.com"
        )
        names = {name: image for image, name in re.findall(r"(\S+/(\S+):\S+)", listed)}
        self.etcd_image = names["etcd"]
        self.load(image_of([self.site.tools / "etcd/etcd"], [self.etcd_image]))
        pause = ["registry.example.com/pause:1", names["pause"]]
        self.load(image_of([pathlib.Path("/bin/sleep")], pause, ["sleep", "infinity"]))
        for name in COMPONENTS:
            self.load(image_of([self.site.tools / release / name], [names[name]]))

    def init(self, etcd: str) -> None:
        template = string.Template((HERE / "node/kubeadm.yaml").read_text())
        config = template.substitute(version=self.version, address=self.address, etcd=etcd)
        self.run("cat > kubeadm.yaml; kubeadm init --config kubeadm.yaml", config.encode())
        self.run(f"kubectl wait node {self.name} --for=condition=Ready --timeout={HUNG}s")

    def start_services(self, dns_seconds: int) -> None:
        """Starts kube-proxy unless it runs, and CoreDNS with a cache of that duration. Services become reachable from the site."""
        kubernetes = f"kubernetes cluster.local {{\nkubeconfig /etc/kubernetes/admin.conf\nttl {dns_seconds}\n}}"
        cache = f"cache {dns_seconds}" if dns_seconds else ""
        self.run("cat > Corefile", f". {{\n{kubernetes}\n{cache}\n}}\n".encode())
        self.run("start-stop-daemon --stop --oknodo --retry KILL/30 --pidfile /run/coredns.pid")
        proxy = "--kubeconfig=$KUBECONFIG --proxy-mode=nftables --conntrack-max-per-core=0"
        for name, flags in (("coredns", "-conf /Corefile"), ("kube-proxy", proxy)):
            start = (
                f"start-stop-daemon --start --oknodo --background --no-close --make-pidfile --pidfile /run/{name}.pid"
            )
            self.run(f"{start} --startas $(command -v {name}) -- {flags} >> /var/log/{name}.log 2>&1")
        host("ip", "route", "replace", "10.96.0.0/12", "via", self.address)

    def add_volumes(self, number: int) -> None:
        """Creates empty local volumes, in place of a provisioner."""
        names = [uuid.uuid4().hex for _ in range(number)]
        self.run(f"mkdir -p volumes; cd volumes; mkdir {' '.join(names)}")
        here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [self.name]}]}
        spec = {
            "capacity": {"storage": "8Gi"},
            "accessModes": ["ReadWriteOnce", "ReadWriteMany"],
            "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
        }
        self.apply(
            *(resource("PersistentVolume", name, {**spec, "local": {"path": f"/volumes/{name}"}}) for name in names)
        )

    def power_off(self) -> None:
        if self.joined:
            self.joined.power_off()
        self.process.kill()
        self.process.wait()
