"""A machine with a Docker engine of its own, which has no route to any registry."""

import os
import re
import shlex

from machines import Machine, Site
from pages import DOCKER

IMAGE = re.findall("image: (.*)", DOCKER.block("Three members", "services:").text)[0]
# The machine has no real systemd. With a relative parent, the limits of the tests also apply to the containers.
DAEMON = "dockerd --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent . --dns 127.0.0.1 --log-level error"
# Control groups would outlive the machine.
REMOVE_ALL = "for id in $(docker ps -aq); do docker logs --tail 4 $id; docker rm -f $id; done &>> ../journal"


def docker_host(site: Site) -> Machine:
    """It has the tested image, and as `cairn:earlier` that of the last release, or else the same."""
    host = site.add()
    host.run(f"mkdir -p target .docker/cli-plugins && ln -s {site.packages}/current target/packages")
    host.run(f"ln -s {shlex.quote(os.environ['CAIRN_COMPOSE'])} .docker/cli-plugins/docker-compose")
    host.run(f"touch /etc/resolv.conf; {DAEMON} &>> ../journal &")
    host.last_command = REMOVE_ALL
    host.run("docker version  # repeat until the engine responds")
    # The earlier image comes first, since it may have the same tag.
    for package in site.packages.glob("earlier/*.image.tar"):
        host.run(f"docker tag {host.run(f'docker load -qi {package}').split()[-1]} cairn:earlier")
    host.execute(DOCKER.block("Run in", "docker load"))
    host.run(f"docker image inspect cairn:earlier || docker tag {IMAGE} cairn:earlier")
    return host


def wait_until_ready(host: Machine) -> None:
    host.run("curl -fsS -m 5 127.0.0.1:2379/readyz  # repeat until it serves")
