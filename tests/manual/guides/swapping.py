"""Replaces only the name of an image, and follows the guide's ways back. The other images are a real etcd with their settings."""

import dataclasses
import json
import re

from deploying import docker_host, link_package
from machines import Machine, Site
from pages import DOCKER, MIGRATE
from witness import Witness, etcd_program

LOCAL = "127.0.0.1:2379"
CAIRN = re.findall("image: (.*)", DOCKER.block("Three members", "services:").text)[0]
URLS = ["ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379", f"ETCD_ADVERTISE_CLIENT_URLS=http://{LOCAL}"]
IMAGES: dict[str, dict[str, object]] = {
    "etcd": {"WorkingDir": "/var/lib/etcd", "Env": []},
    "bitnami": {"WorkingDir": "/opt/bitnami/etcd", "Env": [*URLS, "ETCD_DATA_DIR=/bitnami/etcd/data"], "User": 1001},
}
BACK = MIGRATE.block("Roll back", "compose")


def up(host: Machine, image: str, volume: str, environment: list[str]) -> None:
    service = {"image": image, "volumes": [volume], "environment": environment, "ports": [f"{LOCAL}:2379"]}
    (host.home / "compose.yaml").write_text(json.dumps({"services": {"etcd": service}}))
    host.run("docker compose up -d")
    host.run(f"curl -fsS -m 5 {LOCAL}/readyz  # repeat until it serves")


def swap_images(site: Site) -> None:
    host = docker_host(site)
    for name, config in IMAGES.items():
        root = f"/var/lib/docker/{name}"
        # Cairn's image has the C library, in case this etcd needs it.
        host.run(f"cp -al /var/lib/docker/{CAIRN} {root} && mkdir -p {root}{config['WorkingDir']}")
        host.run(f"cp {etcd_program('etcd')} {root}/etcd")
        host.path(f"{root}.json").write_text(json.dumps({**config, "Entrypoint": ["/etcd"]}))
    with_etcd(host)
    with_bitnami(host)
    link_package(site, host)
    with_kubeadm(host)


def with_etcd(host: Machine) -> None:
    """Cairn also begins on an empty volume, where etcd has to find the data."""
    witness = Witness(host)
    for image in (CAIRN, "etcd", CAIRN):
        if image != CAIRN:
            host.execute(BACK)
        up(host, image, "/srv/etcd:/var/lib/etcd", URLS)
        witness.check(LOCAL)


def with_bitnami(host: Machine) -> None:
    witness, volume = Witness(host), "/srv/bitnami:/bitnami/etcd"
    host.run("install -d -o 1001 /srv/bitnami")
    up(host, "bitnami", volume, [])
    witness.check(LOCAL)
    for image in (CAIRN, "bitnami"):
        if image != CAIRN:
            text = BACK.text.replace("/var/lib/etcd/default.etcd", "/bitnami/etcd/data")
            host.execute(dataclasses.replace(BACK, text=text))
        up(host, image, volume, ["ETCD_ROOT_PASSWORD=secret"])
        assert witness.ask(LOCAL, "auth status --user root:secret")["enabled"]
        witness.check(f"{LOCAL} --user root:secret")


def with_kubeadm(host: Machine) -> None:
    """Acts as the kubelet after each command. The manifest is only the name of the image."""
    witness, manifest = Witness(host), host.path("/etc/kubernetes/manifests/etcd.yaml")

    def reconcile() -> None:
        host.run("docker stop etcd")
        if manifest.exists():
            up(host, manifest.read_text(), "/var/lib/etcd:/var/lib/etcd", [*URLS, "ETCD_DATA_DIR=/var/lib/etcd"])
            witness.check(LOCAL)

    host.run("mkdir -p /etc/kubernetes/manifests && export EDITOR='sed -i s/.*/etcd/'")
    for image in ("etcd", CAIRN):
        manifest.write_text(image)
        reconcile()
    block = MIGRATE.block("Roll back", "kubernetes")
    for command in block.commands():
        host.run(command)
        reconcile()
    block.is_executed = True
    assert manifest.read_text() == "etcd" and not host.path("/var/lib/etcd/member/cairn.redb").exists()
