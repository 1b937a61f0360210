"""Follows the Docker guide. Each case ends with new containers, which must have all keys."""

from tests.machines.guides.engine import IMAGE, docker_host, wait_until_ready
from tests.machines.guides.machines import Site
from tests.machines.guides.pages import DOCKER
from tests.machines.guides.shells import Shell
from tests.machines.guides.witness import Witness

LOCAL = "127.0.0.1:2379"
PUBLISHED = [f"127.0.0.1:{number}2379" for number in (1, 2, 3)]
RUN = DOCKER.block("One member", "docker run")
REMOVE = DOCKER.block("One member", "docker rm")
SAVE = DOCKER.block("Move data")


def start(witness: Witness, volumes: str = "-v cairn:/var/lib/cairn", image: str = IMAGE) -> None:
    witness.machine.run(RUN.commands()[0].replace("-v cairn:/var/lib/cairn", volumes).replace(IMAGE, image))
    wait_until_ready(witness.machine)
    witness.check(LOCAL)


def expect_place(host: Shell, path: str, is_on_volume: bool = True) -> None:
    log = host.run("docker logs cairn")
    assert f'"data-dir":"{path}"' in log, log
    for text in (log, host.run("docker exec cairn cairn status")):
        assert ("is not on a volume" not in " ".join(text.split())) == is_on_volume, text


def docker_run(site: Site) -> None:
    host = docker_host(site)
    witness = Witness(host)
    host.execute(RUN)
    witness.check(LOCAL)
    host.execute(REMOVE)
    start(witness)
    expect_place(host, "/var/lib/cairn/default.etcd")
    assert "<html" in host.run(f"curl -fsSL -H 'Accept: text/html' http://{LOCAL}")
    assert "hello" in host.run("docker cp cairn:/usr/local/bin/etcdctl . && ./etcdctl get greeting")

    host.run("docker exec cairn cairn backup now")
    host.execute(REMOVE)
    host.execute(DOCKER.block("Restore one"))
    for _ in range(2):
        start(witness, "-v cairn-restored:/var/lib/cairn")
        host.execute(REMOVE)


def docker_upgrade(site: Site) -> None:
    host = docker_host(site)
    witness = Witness(host)
    start(witness, image="cairn:earlier")
    host.execute(REMOVE)
    for image in (IMAGE, "cairn:earlier"):
        start(witness, image=image)
        host.execute(REMOVE)


def docker_volumes(site: Site) -> None:
    """Data moves from a container's own layer to a volume, and then by restores to a relative path."""
    host = docker_host(site)
    witness = Witness(host)
    host.run("install -d -o 1000 $(docker volume inspect -f {{.Mountpoint}} $(docker volume create cairn-backups))")
    as_user, unmounted = "--user 1000 -v cairn:/var/lib/cairn", "/var/lib/etcd/default.etcd"
    start(witness, f"{as_user} -e ETCD_DATA_DIR={unmounted}")
    expect_place(host, unmounted, is_on_volume=False)
    host.execute(SAVE)
    start(witness, as_user)
    for volumes, path in {
        "-v own:/var/lib/cairn -v certs:/var/lib/etcd/certs": "/var/lib/cairn/default.etcd",
        "-v inner:/var/lib/etcd/default.etcd": "/var/lib/etcd/default.etcd",
        "-v bitnami:/bitnami": "/bitnami/etcd/data",
        "-v etcd:/var/lib/etcd": "/var/lib/etcd/default.etcd",
    }.items():
        witness.etcdctl(LOCAL, "snapshot save saved.db")
        host.execute(REMOVE)
        host.run(f"docker run --rm {volumes} -v ~/saved.db:/saved.db {IMAGE} etcdutl snapshot restore /saved.db")
        start(witness, volumes)
        expect_place(host, path)
    # Other relative paths are on that volume too.
    host.run("docker exec cairn etcdctl snapshot save relative.db && docker cp cairn:/var/lib/etcd/relative.db .")


def docker_compose(site: Site) -> None:
    host = docker_host(site)
    witness = Witness(host)
    host.append("compose.yaml", DOCKER.block("Three members", "services:"))
    host.run(f"sed -i.new s/{IMAGE}/cairn:earlier/ compose.yaml")
    host.execute(DOCKER.block("Three members", "compose up"))
    witness.check(*PUBLISHED)

    host.run("mv compose.yaml.new compose.yaml")
    host.execute(DOCKER.block("Upgrade"))
    assert host.run("docker ps --format {{.Image}}").split() == [IMAGE] * 3
    witness.check(*PUBLISHED)

    host.run("docker compose exec m1 cairn backup now")
    host.execute(DOCKER.block("Restore with"))
    witness.check(*PUBLISHED)
    assert witness.ask(PUBLISHED[2], "get any")["header"]["revision"] > 10**9, "m3 has its old data"
    host.run("docker compose exec m1 etcdctl --endpoints m1:2379,m2:2379,m3:2379 endpoint health --cluster")

    # The health check needs no password.
    host.run("docker compose exec m1 etcdctl auth enable --user root:secret")
    host.run("docker compose down && docker compose up --wait")
    witness.check(*(f"{endpoint} --user root:secret" for endpoint in PUBLISHED))
