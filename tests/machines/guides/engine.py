"""A machine with a Docker engine of its own, which has no route to any registry."""

import contextlib
import os
import pathlib
import re
import shlex

from tests.machines.guides.machines import Site
from tests.machines.guides.pages import DOCKER
from tests.machines.guides.shells import FAILURES, Shell

IMAGE = re.findall("image: (.*)", DOCKER.block("Three members", "services:").text)[0]
# The machine has no systemd. With a relative parent, the limits of the tests also apply to the containers.
DAEMON = "dockerd --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent . --dns 127.0.0.1 --log-level error"
# Control groups would outlive the machine.
REMOVE_ALL = "for id in $(docker ps -aq); do docker logs --tail 4 $id; docker rm -f $id; done &>> ../journal"
# Everything that is written goes to the machine's folder. A failed mount ends the script before it changes any file.
BOOT = """
for place in etc usr var; do
  mkdir $place $place.work
  mount -t overlay -o "lowerdir=/$place,upperdir=$PWD/$place,workdir=$PWD/$place.work" overlay /$place
done
for place in /run /srv /var/lib; do mount -t tmpfs -o mode=755 tmpfs $place; done
rm -rf /etc/docker /etc/resolv.conf /usr/{,local/}bin/{cairn,etcd*}
ip link set lo up
cd home
exec "$@"
"""


class DockerHost(Shell):
    """Namespaces over this machine's programs. Its shell is the first process, so that all others end with it."""

    def __init__(self, folder: pathlib.Path) -> None:
        super().__init__(folder)
        self.home.mkdir(parents=True)
        (folder / "journal").touch()
        spaces = ["--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self.open(*self.environment, "unshare", *spaces, "bash", "-ec", BOOT, "boot")

    def journal(self) -> str:
        return (self.folder / "journal").read_text(errors="replace")

    def close(self) -> None:
        with contextlib.suppress(*FAILURES):
            self.attempt(REMOVE_ALL)
        self.shell.kill()
        self.shell.wait()


def docker_host(site: Site) -> DockerHost:
    """It has the tested image, and as `cairn:earlier` that of the last release, or else the same."""
    host = DockerHost(site.folder / "docker")
    site.shells.append(host)
    host.run(f"mkdir -p target .docker/cli-plugins && ln -s {site.packages}/current target/packages")
    host.run(f"ln -s {shlex.quote(os.environ['CAIRN_COMPOSE'])} .docker/cli-plugins/docker-compose")
    host.run(f"touch /etc/resolv.conf; {DAEMON} &>> ../journal &")
    host.run("docker version  # repeat until the engine responds")
    # The earlier image comes first, since it may have the same tag.
    for package in site.packages.glob("earlier/*.image.tar"):
        host.run(f"docker tag {host.run(f'docker load -qi {package}').split()[-1]} cairn:earlier")
    host.execute(DOCKER.block("Run in", "docker load"))
    host.run(f"docker image inspect cairn:earlier || docker tag {IMAGE} cairn:earlier")
    return host


def wait_until_ready(host: Shell) -> None:
    host.run("curl -fsS -m 5 127.0.0.1:2379/readyz  # repeat until it serves")
