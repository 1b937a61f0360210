"""Three members and a standby, with the settings and the commands that docs/by-hand.md has."""

import contextlib
import functools
import http
import pathlib
import re
import secrets
import ssl

from tests.common.control_plane import ControlPlane
from tests.common.members import fetch, request
from tests.common.namespaces import ip
from tests.common.processes import Process, Processes
from tests.common.suite import ROOT

PAGE = (ROOT / "docs/by-hand.md").read_text()
# The later sections have alternatives to these settings.
MANUAL = PAGE[: PAGE.index("## Use a configuration file")]
MIB = 1 << 20
# The memory of each container.
CONTAINER = int(re.findall(r"at least (\d+) MiB of memory", MANUAL)[0]) * MIB
MEMBERS = ["m1", "m2", "m3"]
# The addresses of the manual, which exist only in the network namespaces of the suite.
SUBNET = "10.0.0"
HOSTS = {name: f"{SUBNET}.{number}" for number, name in enumerate([*MEMBERS, "standby"], 1)}
PASSWORD = "made-up"


def endpoint(name: str) -> str:
    return f"https://{HOSTS[name]}:2379"


class Deployment:
    """The servers, by name. They end with `stack`."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        binary: pathlib.Path,
        folder: pathlib.Path,
        inside: dict[str, list[str]] | None = None,
        container: int = CONTAINER,
    ) -> None:
        """`inside` is from network.py. Without it, all servers are on loopback. `folder` may be that of an earlier run."""
        # A member derives this --memory-limit from its container.
        self.container, self.memory_limit = container, container * 9 // 10
        self.inside = inside or {}
        self.stack, self.binary, self.folder = stack, binary, folder
        self.servers = stack.enter_context(Processes(folder))
        # That of the servers, which a rollout changes.
        self.server_binary = binary
        self.processes: dict[str, Process] = {}
        # What a server has beside the settings of all.
        self.own_settings: dict[str, dict[str, str]] = {name: {} for name in HOSTS}
        self.certs = folder / "certs"
        # All that is large, and is removed after a failure too.
        self.data = folder / "data"
        self.backups = self.data / "backups"
        self.backups.mkdir(parents=True, exist_ok=True)
        for host in [] if inside else HOSTS.values():
            ip("address", "add", f"{host}/32", "dev", "lo")
        if not self.certs.exists():
            (folder / "secret").touch(0o600)
            (folder / "secret").write_text(secrets.token_hex(32) + "\n")
            for kind in ("server", "peer"):
                self.cairn("cert", kind, *HOSTS.values())
            for user in ("root", "kubernetes", "machine"):
                self.cairn("cert", "client", user)
        self.tls = ssl.create_default_context(cafile=self.certs / "ca.crt")
        self.tls.load_cert_chain(self.certs / "root.crt", self.certs / "root.key")

    def settings(self, name: str) -> dict[str, str]:
        """The manual's cairn.env as flags, with the changes that it gives for members that share a machine."""
        text = MANUAL.replace("/etc/cairn", str(self.certs)).replace("s3://bucket/etcd", f"file://{self.backups}")
        lines = re.findall(r"^ETCD_(\w+)=(.*)", text.replace("0.0.0.0", HOSTS[name]), re.MULTILINE)
        settings = {variable.lower().replace("_", "-"): value for variable, value in lines}
        # Kubernetes compacts by itself, and the secret has no flag.
        del settings["auto-compaction-retention"], settings["cluster-secret"]
        if name not in MEMBERS:
            settings["replica-of"] = ",".join(f"https://{host}:2380" for host in settings.pop("join").split(","))
        settings |= self.own_settings[name]
        return settings | {
            "name": name,
            "data-dir": str(self.data / name),
            "cluster-secret-file": str(self.folder / "secret"),
            "listen-peer-urls": f"https://{HOSTS[name]}:2380",
            "advertise-client-urls": endpoint(name),
            "memory-limit": str(self.memory_limit),
        }

    def run_alone(self, name: str) -> None:
        """Runs a machine once without settings, as a package does."""
        is_ready = functools.partial(fetch, "http://127.0.0.1:2379", "/health")
        process = self.servers.start(name, self.server_binary, f"--data-dir={self.data / name}", is_ready=is_ready)
        process.wait_until_ready()
        process.kill()

    def launch(self, name: str, more: dict[str, str]) -> None:
        flags = [f"--{flag}={value}" for flag, value in (self.settings(name) | more).items()]
        is_ready = functools.partial(self.is_ready, name)
        inside = self.inside.get(name, [])
        self.processes[name] = self.servers.start(name, *inside, self.server_binary, *flags, is_ready=is_ready)

    def start(self, names: list[str], more: dict[str, str]) -> None:
        for name in names:
            self.launch(name, more)
        for name in names:
            self.processes[name].wait_until_ready()

    def roll_out(self, binary: pathlib.Path) -> None:
        """Restarts one server after the other with this binary, the standby first, and writes through each."""
        for name in reversed(HOSTS):
            process = self.processes[name]
            process.command[process.command.index(str(self.server_binary))] = str(binary)
            process.restart()
            self.command("ctl", "put", f"/rollout/{name}", "", at=name)
        self.server_binary = binary

    def add_tenants(self, quota: int) -> None:
        """Enables authentication, and divides the quota of the database. Only Kubernetes has no password."""
        for user in {"root", "fleet", "apps"}.difference(self.command("ctl", "user", "list").split()):
            self.command("ctl", "user", "add", f"{user}:{PASSWORD}")
            if user != "root":
                self.command("ctl", "role", "add", user)
                self.command("ctl", "role", "grant-permission", user, "readwrite", f"/{user}/", "--prefix")
            self.command("ctl", "user", "grant-role", user, user)
        self.command("ctl", "auth", "enable")
        self.command("tenant", "set", "fleet", "--prefix=/fleet/", f"--quota={quota // 2}")
        self.command("tenant", "set", "apps", "--prefix=/apps/", "--quota=10MiB")
        self.command("tenant", "set", "kubernetes", "--prefix=/registry/", "--quota=100MiB", "--user=kubernetes")

    def start_api_server(self, programs: pathlib.Path, compaction: int) -> ControlPlane:
        flags = f"""--etcd-compaction-interval={compaction}s --etcd-cafile=../certs/ca.crt
            --etcd-certfile=../certs/kubernetes.crt --etcd-keyfile=../certs/kubernetes.key"""
        endpoints = [endpoint(name) for name in MEMBERS]
        plane = ControlPlane(self.folder / "kubernetes", programs, self.binary, (), endpoints, flags=flags.split())
        return self.stack.enter_context(plane)

    def cairn(self, *words: str) -> str:
        return self.servers.run(self.binary, *words)

    def command(self, *words: str, at: str = "m1") -> str:
        """Runs a client command as root."""
        return self.cairn(*words, *self.login(at))

    def login(self, at: str) -> list[str]:
        certificates = ["--cacert=certs/ca.crt", "--cert=certs/root.crt", "--key=certs/root.key"]
        return [f"--endpoints={endpoint(at)}", *certificates, "--dial-timeout=30s", "--command-timeout=7m"]

    def get(self, name: str, path: str) -> tuple[int, str]:
        return request("GET", endpoint(name), path, tls=self.tls, seconds=30)

    def is_ready(self, name: str) -> bool:
        return self.get(name, "/readyz")[0] == http.HTTPStatus.OK

    def metrics(self, name: str) -> dict[str, float]:
        """The values by name and labels."""
        samples = re.findall(
            r"^((?:cairn|etcd|grpc_server_started|process_start)_.*) (\S+)$",
            self.get(name, "/metrics")[1],
            re.MULTILINE,
        )
        return {series: float(value) for series, value in samples}
