"""Stands in for Docker: runs the real image with volumes, a host name, a network namespace and published ports.

The real Compose validates and resolves compose.yaml. An option or a key that is not implemented here is an error.
"""

import argparse
import dataclasses
import functools
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tarfile
from typing import Any

import containers
import daemons
from namespaces import ip
from suite import eventually

STATE = pathlib.Path("/var/lib/docker")
HOSTS = STATE / "hosts"
PROXY = str(pathlib.Path(__file__).with_name("published_port.py"))
SERVICE_KEYS = {"image", "hostname", "environment", "volumes", "ports", "healthcheck", "restart", "networks"}
SERVICE_KEYS |= {"stop_grace_period"}


@dataclasses.dataclass
class Container:
    name: str
    image: str
    # As the options of `docker run` have them.
    volumes: list[str]
    ports: list[str]
    environment: list[str] = dataclasses.field(default_factory=list)
    arguments: list[str] = dataclasses.field(default_factory=list)
    hostname: str = ""
    # A stop always waits.
    stop_timeout: str | None = None

    def prepare(self) -> tuple[list[str], list[str]]:
        """The command that enters its files, and the image's entry point."""
        image = containers.Image(STATE / self.image, json.loads((STATE / f"{self.image}.json").read_text()))
        mounts = {"/etc/hosts": HOSTS, "/proc": pathlib.Path("/proc")}
        anonymous = [f"{os.urandom(6).hex()}:{place}" for place in image.config.get("Volumes", ())]
        for volume in anonymous + self.volumes:
            name, place = volume.split(":")
            mounts[place] = STATE / "volumes" / name
            mounts[place].mkdir(parents=True, exist_ok=True)
        return image.inside(mounts, int(image.config.get("User", 0)), self.environment), image.config["Entrypoint"]

    def run(self) -> None:
        enter, entry_point = self.prepare()
        address = self.connect()
        hostname = self.hostname or os.urandom(6).hex()
        inside = ["nsenter", f"--net=/run/netns/{self.name}"]
        inside += ["unshare", "--uts", "sh", "-c", f'hostname {hostname} && exec "$@"', "sh"]
        inside += enter
        (STATE / f"{self.name}.enter").write_text(json.dumps(inside))
        daemons.start(self.name, [*inside, *entry_point, *self.arguments])
        (port,) = self.ports
        daemons.start(f"{self.name}-proxy", [sys.executable, "-BS", PROXY, address, *port.split(":")])

    def connect(self) -> str:
        """Gives it an address that no container has had, and makes its name resolve to that."""
        number = len(HOSTS.read_text().splitlines()) + 1
        address = f"172.18.0.{number}"
        ip("netns", "add", self.name)
        peer = ["peer", "name", "eth0", "netns", self.name]
        ip("link", "add", "name", f"veth{number}", "master", "docker0", "up", "type", "veth", *peer)
        ip("-n", self.name, "address", "add", f"{address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            ip("-n", self.name, "link", "set", device, "up")
        with HOSTS.open("a") as hosts:
            hosts.write(f"{address} {self.name}\n")
        return address


def load(package: pathlib.Path) -> None:
    STATE.mkdir()
    HOSTS.write_text("127.0.0.1 localhost\n")
    ip("link", "add", "name", "docker0", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    ip("address", "add", "172.18.0.1/24", "dev", "docker0")
    with tarfile.open(package) as tar:
        manifest = tar.extractfile("manifest.json")
        assert manifest
        tag = json.load(manifest)[0]["RepoTags"][0]
    image = containers.unpack(package, STATE / tag)
    (STATE / f"{tag}.json").write_text(json.dumps(image.config))


def run(words: list[str]) -> None:
    parser = argparse.ArgumentParser("docker run", allow_abbrev=False)
    parser.add_argument("--name", required=True)
    parser.add_argument("-p", dest="ports", action="append", default=[])
    parser.add_argument("-v", dest="volumes", action="append", default=[])
    parser.add_argument("--stop-timeout")
    parser.add_argument("image")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    Container(**vars(parser.parse_args(words))).run()


def execute(name: str, command: list[str]) -> None:
    if not daemons.find(name):
        sys.exit(f"container {name} is not running")
    subprocess.run([*json.loads((STATE / f"{name}.enter").read_text()), *command], check=True)


def remove(name: str) -> None:
    if daemons.find(name):
        sys.exit(f"container {name} is running")
    daemons.stop(f"{name}-proxy")
    (STATE / f"{name}.enter").unlink()
    ip("netns", "delete", name)
    HOSTS.write_text(HOSTS.read_text().replace(f" {name}\n", " removed\n"))


def services() -> dict[str, Any]:
    config = subprocess.check_output([os.environ["CAIRN_COMPOSE"], "config", "--format=json"])
    return dict(json.loads(config)["services"])


def container_of(name: str, service: dict[str, Any]) -> Container:
    if unknown := {key for key, value in service.items() if value} - SERVICE_KEYS:
        sys.exit(f"the stand-in for Docker does not know {unknown}")
    volumes = ["{source}:{target}".format(**volume) for volume in service["volumes"]]
    ports = ["{host_ip}:{published}:{target}".format(**port) for port in service["ports"]]
    environment = [f"{variable}={value}" for variable, value in service.get("environment", {}).items()]
    return Container(name, service["image"], volumes, ports, environment, hostname=service.get("hostname", ""))


def compose_up(names: list[str], waits: bool) -> None:
    """Creates the named containers anew, or all."""
    wanted = {name: service for name, service in services().items() if name in names or not names}
    for name, service in wanted.items():
        if (STATE / f"{name}.enter").exists():
            daemons.stop(name)
            remove(name)
        container_of(name, service).run()
    for name, service in wanted.items() if waits else ():
        kind, *command = service["healthcheck"]["test"]
        assert kind == "CMD", "the image has no shell"
        eventually(functools.partial(execute, name, command))


def main() -> None:
    match sys.argv[1:]:
        case ["load", "-i", package]:
            load(pathlib.Path(package))
        case ["run", "-d", *words]:
            run(words)
        case ["run", "--rm", "--entrypoint", program, "-v", first, "-v", second, image, *words]:
            enter, _ = Container("", image, [first, second], []).prepare()
            subprocess.run([*enter, program, *words], check=True)
        case ["exec", name, *command] | ["compose", "exec", name, *command]:
            execute(name, command)
        case ["stop", name] | ["compose", "stop", name]:
            daemons.stop(name)
        case ["rm", name]:
            remove(name)
        case ["compose", "up", "--wait" | "-d" as option, *names]:
            compose_up(names, waits=option == "--wait")
        case ["compose", "run", "--rm", "--entrypoint", program, name, *words]:
            enter, _ = container_of(name, services()[name]).prepare()
            subprocess.run([*enter, program, *words], check=True)
        case ["compose", "down"]:
            for name in services():
                daemons.stop(name)
                remove(name)
        case ["compose", "down", "--volumes"] if not any(STATE.glob("*.enter")):
            for volume in (volume for service in services().values() for volume in service["volumes"]):
                if volume["type"] == "volume":
                    shutil.rmtree(STATE / "volumes" / volume["source"])
        case words:
            sys.exit(f"the stand-in for Docker does not know {words}")


if __name__ == "__main__":
    main()
