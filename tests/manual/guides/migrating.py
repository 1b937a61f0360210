"""Follows the guide from etcd to Cairn and back, on machines where a real etcd is a service."""

import json
import re

from deploying import link_package, new_machine
from machines import Machine, Site, at_once, in_background
from pages import MIGRATE, Block
from suite import HUNG, until
from witness import Witness, endpoints, etcd_program

UNIT = """\
[Service]
Type=notify
User=nobody
Group=nogroup
StateDirectory=etcd
ExecStart=etcd --name {name} --data-dir /var/lib/etcd --initial-cluster {members} \
--listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://{address}:2379 \
--listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://{address}:2380
"""
SWITCHES = {
    "cairn": MIGRATE.block("A single server", "systemctl"),
    "etcd": MIGRATE.block("Roll back", "systemctl"),
}


def start_etcd(site: Site, size: int, variable: str) -> Witness:
    machines = [new_machine(site) for _ in range(size)]
    members = ",".join(f"{machine.name}=http://{machine.address}:2380" for machine in machines)
    for machine in [*machines, site.operator]:
        for name in ("etcd", "etcdctl"):
            machine.run(f"touch /usr/bin/{name} && mount -r --bind {etcd_program(name, variable)} /usr/bin/{name}")
    for machine in machines:
        unit = UNIT.format(name=machine.name, address=machine.address, members=members)
        machine.path("/etc/systemd/system/etcd.service").write_text(unit)
    at_once(machines, Block(__file__, "", "systemctl start etcd"))
    witness = Witness(machines[0])
    witness.check_cluster(machines)
    return witness


def switch(machine: Machine, program: str) -> None:
    machine.run(f"export SYSTEMD_EDITOR='sed -i s/^ExecStart=[a-z]*/ExecStart={program}/'")
    machine.execute(SWITCHES[program])
    machine.run(f"test /proc/$(cat /run/etcd.pid)/exe -ef /usr/bin/{program}")


def migrate_a_server(site: Site) -> None:
    witness = start_etcd(site, 1, "CAIRN_ETCD_BIN_DIR")
    (machine,) = site.machines
    (endpoint,) = endpoints(site.machines)
    machine.execute(MIGRATE.block("A single server", "snapshot save"))
    switch(machine, "cairn")
    witness.check(endpoint)
    (line,) = re.findall(".*took over the data directory of etcd.*", machine.journal())
    logged = json.loads(line)
    assert str(logged["hash"]) in witness.etcdctl(endpoint, f"endpoint hashkv --rev {logged['revision']}")
    # etcd can replay so short a WAL even without the export, but Cairn would then refuse the directory.
    for program in ("etcd", "cairn"):
        switch(machine, program)
        witness.check(endpoint)


def switch_all(site: Site, witness: Witness, block: Block, program: str) -> None:
    """Switches each machine when the command in the block names it."""
    # The output of an earlier command must not count.
    site.operator.run("true")
    command = in_background(site.operator, block)
    waiting = list(site.machines)

    def named() -> list[Machine]:
        return [machine for machine in waiting if f"Waiting until {machine.name} " in site.operator.output()]

    while waiting:
        until("it names a machine", lambda: named() or command.done(), HUNG)
        assert not command.done(), command.result()
        for machine in named():
            switch(machine, program)
            waiting.remove(machine)
            witness.check(*endpoints([machine]))
    assert "Every member runs" in command.result(), command.result()
    witness.check_cluster(site.machines)


def migrate_a_cluster(site: Site) -> None:
    # An older etcd, so that there is a cluster version to raise.
    witness = start_etcd(site, 3, "CAIRN_CLUSTER_ETCD_BIN_DIR")
    operator = site.operator
    link_package(site, operator)
    switch_all(site, witness, MIGRATE.block("A cluster"), "cairn")
    switch_all(site, witness, MIGRATE.block("Roll back", "--back"), "etcd")
    switch_all(site, witness, MIGRATE.block("A cluster"), "cairn")

    operator.execute(MIGRATE.block("Finish", "migrate finish"))
    until("the version rises", lambda: '"etcdcluster":"3.7' in operator.run("curl -fsS 10.0.0.1:2379/version"))
    for machine in site.machines:
        old_files = machine.path("/var/lib/etcd/member/etcd-before-cairn")
        assert old_files.exists()
        machine.execute(MIGRATE.block("Finish", "migrate clean"))
        assert not old_files.exists()
    witness.check_cluster(site.machines)
