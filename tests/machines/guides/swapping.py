"""Replaces only the name of an image, and follows the guide's ways back. The other images are a real etcd with their settings."""

import json
import shlex

from tests.common.suite import ROOT
from tests.machines.guides.engine import IMAGE as CAIRN
from tests.machines.guides.engine import docker_host, wait_until_ready
from tests.machines.guides.machines import Site
from tests.machines.guides.pages import MIGRATE
from tests.machines.guides.shells import Shell
from tests.machines.guides.witness import Witness, etcd_program

LOCAL = "127.0.0.1:2379"
URLS = ["ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379", f"ETCD_ADVERTISE_CLIENT_URLS=http://{LOCAL}"]
IMAGES = {
    "etcd": ["WORKDIR /var/lib/etcd"],
    "bitnami": ["WORKDIR /opt/bitnami/etcd", f"ENV {' '.join(URLS)} ETCD_DATA_DIR=/bitnami/etcd/data", "USER 1001"],
}
BACK = MIGRATE.block("Roll back", "compose")


def up(host: Shell, image: str, volume: str, environment: list[str]) -> None:
    service = {"image": image, "volumes": [volume], "environment": environment, "ports": [f"{LOCAL}:2379"]}
    (host.home / "compose.yaml").write_text(json.dumps({"services": {"etcd": service}}))
    host.run("docker compose up -d")
    wait_until_ready(host)


def swap_images(site: Site) -> None:
    host = docker_host(site)
    host.run(f"{shlex.quote(str(ROOT))}/scripts/container/collect {etcd_program('etcd')} root")
    for name, settings in IMAGES.items():
        changes = shlex.join(f"--change={line}" for line in [*settings, 'CMD ["/usr/local/bin/etcd"]'])
        host.run(f"tar -cC root . | docker import {changes} - {name}")
    with_etcd(host)
    with_bitnami(host)


def with_etcd(host: Shell) -> None:
    """Cairn also begins on an empty volume, where etcd has to find the data."""
    witness = Witness(host)
    for image in (CAIRN, "etcd", CAIRN):
        if image != CAIRN:
            host.execute(BACK)
        # etcd ignores this variable, so its clients have no password.
        leftover = ["ETCD_ROOT_PASSWORD=unused"] if witness.written else []
        up(host, image, "/srv/etcd:/var/lib/etcd", [*URLS, *leftover])
        witness.check(LOCAL)
    for command in ("logs", "exec etcd cairn status"):
        assert "ETCD_ROOT_PASSWORD has no effect" in host.run(f"docker compose {command}")


def with_bitnami(host: Shell) -> None:
    witness, volume = Witness(host), "/srv/bitnami:/bitnami/etcd"
    host.run("install -d -o 1001 /srv/bitnami")
    up(host, "bitnami", volume, [])
    witness.check(LOCAL)
    for image in (CAIRN, "bitnami"):
        if image != CAIRN:
            host.execute(BACK.replace("/var/lib/etcd/default.etcd", "/bitnami/etcd/data"))
        up(host, image, volume, ["ETCD_ROOT_PASSWORD=secret"])
        assert witness.ask(LOCAL, "auth status --user root:secret")["enabled"]
        witness.check(f"{LOCAL} --user root:secret")
