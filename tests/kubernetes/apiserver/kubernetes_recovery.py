"""Recovers the cluster under a real Kubernetes API server three times, as the manual says, and never restarts the API server.

Three members have backups and a standby. First the leader and a follower are lost while the survivor lags, then the region, and then
all disks. Everything runs in a network namespace of its own, which needs root.
scripts/install/kubernetes prints the directory for --kubernetes.
"""

import argparse
import json
import os
import pathlib
import re
import shutil
import tempfile

from tests.common.control_plane import ControlPlane
from tests.common.members import Cluster, Member, initial_cluster
from tests.common.suite import ROOT, eventually, expect, isolate, until

MEMBERS = ("m1", "m2", "m3")
STANDBY = "standby"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
PREFIX = "/registry/configmaps/default/"


class Machines(Cluster):
    """The members and the standby."""

    def __init__(self, folder: pathlib.Path, cairn: pathlib.Path) -> None:
        self.backups = f"file://{folder}/backups"
        super().__init__(folder, cairn, f"--backup-url={self.backups}")
        self.founders = initial_cluster([Member(self, name) for name in MEMBERS])
        Member(self, STANDBY)

    def boot(self, name: str, *flags: str) -> None:
        self.members[name].launch(*flags)

    def boot_standby(self) -> None:
        self.boot(STANDBY, "--replica-of=" + ",".join(self.members[name].peer for name in MEMBERS))

    def lose(self, *names: str) -> None:
        for name in names:
            self.members[name].kill()
        for name in names:
            shutil.rmtree(self.folder / name)

    def command(self, names: tuple[str, ...], *arguments: str) -> str:
        """Repeats a command of `cairn` at these machines until it succeeds."""
        return eventually(lambda: self.cairn(*arguments, at=[self.members[name] for name in names]))

    def join(self, name: str, to: str) -> None:
        printed = self.command((to,), "member", "add", name, f"--peer-urls={self.members[name].peer}")
        members = re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', printed)[0]
        self.boot(name, f"--initial-cluster={members}", "--initial-cluster-state=existing")
        self.command((to,), "endpoint", "health", "--cluster")

    def stored(self, name: str) -> set[str]:
        keys = self.command((name,), "ctl", "get", PREFIX, "--prefix", "--keys-only").split()
        return {key.removeprefix(PREFIX) for key in keys}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/debug/cairn")
    parser.add_argument("--kubernetes", type=pathlib.Path, required=True)
    options = parser.parse_args()
    isolate()
    os.environ["ETCD_CLUSTER_SECRET"] = os.urandom(16).hex()
    with (
        tempfile.TemporaryDirectory(prefix="cairn-recovery-") as folder,
        Machines(pathlib.Path(folder), options.binary) as machines,
    ):
        (machines.folder / "backups").mkdir()
        for name in MEMBERS:
            machines.boot(name, machines.founders)
        machines.boot_standby()
        machines.command((STANDBY,), "endpoint", "health")
        endpoints = [member.client for member in machines.members.values()]
        with ControlPlane(machines.folder / "plane", options.kubernetes, options.binary, (), endpoints) as plane:
            for recover in (lose_most_machines, lose_region, lose_all_disks):
                member, survived = recover(machines, plane)
                check(plane, machines, member, survived, recover.__name__.replace("_", " "))


def create(plane: ControlPlane, prefix: str, count: int = 10) -> set[str]:
    """Creates ConfigMaps, and waits until the API server lists them."""
    names = {f"{prefix}-{number}" for number in range(count)}

    def exists(name: str) -> bool:
        return plane.request("POST", CONFIG_MAPS, {"metadata": {"name": name}})[0] in (201, 409)

    until("they exist", lambda: all(map(exists, names)))
    until("they are listed", lambda: names <= listed(plane))
    return names


def listed(plane: ControlPlane) -> set[str]:
    items = json.loads(plane.kubectl("get", "configmaps", "--output=json", "--request-timeout=10s"))["items"]
    return {item["metadata"]["name"] for item in items}


def check(plane: ControlPlane, machines: Machines, member: str, survived: set[str], accident: str) -> None:
    new = create(plane, "after-" + accident.replace(" ", "-"))
    stored = machines.stored(member)
    expect(survived | new <= stored, f"{accident}: the {len(survived)} ConfigMaps that had survived are stored")
    until("kubectl lists what is stored", lambda: listed(plane) == stored)
    expect(plane.processes["api-server"].runs(), f"{accident}: the same API server lists exactly what is stored")


def lose_most_machines(machines: Machines, plane: ControlPlane) -> tuple[str, set[str]]:
    """The backups have more than the survivor, and the standby more than the backups. The last writes are lost."""
    statuses = json.loads(machines.command(MEMBERS, "endpoint", "status", "-wjson"))
    leads = [one["Status"]["leader"] == one["Status"]["header"]["member_id"] for one in statuses]
    survivor = MEMBERS[leads.index(False)]
    lost = tuple(name for name in MEMBERS if name != survivor)
    machines.command(MEMBERS, "backup", "now")
    until("the survivor knows the standby", (machines.folder / survivor / "member/standbys").exists)
    machines.members[survivor].kill()
    create(plane, "in-the-backups")
    machines.command(lost, "backup", "now")
    create(plane, "on-the-standby")
    survived = machines.stored(STANDBY)
    machines.members[STANDBY].stop()
    create(plane, "lost-with-the-majority")
    machines.lose(*lost)
    machines.boot_standby()
    machines.command((STANDBY,), "ctl", "get", "key", "--consistency=s")

    machines.boot(survivor, machines.founders, "--force-new-cluster")
    machines.members[survivor].wait_until_ready()
    machines.members[survivor].stop()
    machines.boot(survivor, machines.founders)
    machines.lose(STANDBY)
    for name in lost:
        machines.join(name, survivor)
    machines.boot_standby()
    return survivor, survived


def lose_region(machines: Machines, plane: ControlPlane) -> tuple[str, set[str]]:
    """The standby was down for the last writes, of which the backups have some."""
    machines.command(MEMBERS, "backup", "now")
    machines.stored(STANDBY)
    machines.members[STANDBY].stop()
    create(plane, "saved-from-the-region")
    machines.command(MEMBERS, "backup", "now")
    survived = machines.stored(MEMBERS[0])
    create(plane, "lost-with-the-region")
    machines.lose(*MEMBERS)
    machines.boot_standby()

    machines.command((STANDBY,), "replica", "promote", "--failover")
    for name in MEMBERS:
        machines.join(name, STANDBY)
    machines.command(MEMBERS, "member", "remove", STANDBY)
    return MEMBERS[0], survived


def lose_all_disks(machines: Machines, plane: ControlPlane) -> tuple[str, set[str]]:
    """The machines come back empty, with the settings of their first start."""
    machines.command(MEMBERS, "backup", "now")
    survived = machines.stored(MEMBERS[0])
    create(plane, "lost-with-the-disks")
    machines.lose(*MEMBERS)
    for name in MEMBERS:
        machines.boot(name, machines.founders)
    until("all wait for a restore", lambda: all("cairn restore" in machines.log(name) for name in MEMBERS))

    for name in MEMBERS:
        machines.members[name].stop()
    first = MEMBERS[0]
    own = [f"--data-dir={first}", f"--name={first}", f"--initial-advertise-peer-urls={machines.members[first].peer}"]
    restore = f"'{machines.binary}' restore {machines.backups} {' '.join(own)} {machines.founders} 2>&1"
    printed = re.findall(r"# on (\w+)\n\s*cairn (.*)", machines.run("sh", "-c", restore))
    for name, arguments in printed:
        machines.run("sh", "-c", f"'{machines.binary}' {arguments} --data-dir={name}")
    for name in MEMBERS:
        machines.boot(name, machines.founders)
    return first, survived
