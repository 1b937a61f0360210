"""Follows the guide from etcd to Cairn and back, on machines where a real etcd is a service."""

import json
import re

from tests.common.suite import HUNG, until
from tests.machines.guides.deploying import install, link_package, new_machine
from tests.machines.guides.machines import Machine, Site, at_once, in_background
from tests.machines.guides.pages import MIGRATE, Block
from tests.machines.guides.witness import Witness, endpoints, etcd_program

# What Debian's etcd-server does to a machine.
PACKAGE = {
    "DEBIAN/control": "Package: etcd-server\nVersion: 3\nArchitecture: all\nMaintainer: -\nDescription: -\n",
    "DEBIAN/postinst": "#!/bin/sh\nid etcd || useradd -rU etcd\ninstall -d -o etcd -m 0700 /var/lib/etcd\n",
    "DEBIAN/prerm": '#!/bin/sh\n[ "$1" != remove ] || systemctl stop etcd\n',
    "DEBIAN/postrm": '#!/bin/sh\n[ "$1" != purge ] || rm -rf /var/lib/etcd /etc/default/etcd\n',
    "usr/bin/etcd": '#!/bin/sh\nexec /usr/local/bin/real-etcd "$@"\n',
    "usr/bin/etcdutl": "",
    "usr/lib/systemd/system/etcd.service": """\
[Unit]
# A scenario restarts it more often than an operator could.
StartLimitIntervalSec=0
[Service]
Type=notify
Environment=ETCD_NAME=%H ETCD_DATA_DIR=/var/lib/etcd/default
EnvironmentFile=-/etc/default/etcd
User=etcd
ExecStart=etcd
[Install]
WantedBy=multi-user.target
""",
}
SETTINGS = """\
ETCD_INITIAL_CLUSTER={members}
ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
ETCD_ADVERTISE_CLIENT_URLS=http://{address}:2379
ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{address}:2380
"""
CHECK = MIGRATE.block("A cluster", "snapshot save")
FORWARD = MIGRATE.block("A cluster", "--dry-run=false")
SWITCHES = {
    "cairn": MIGRATE.block("A cluster", "systemctl"),
    "etcd": MIGRATE.block("Roll back", "systemctl"),
}


def install_etcd(machine: Machine, variable: str) -> None:
    """`variable` names the directory of etcd's programs."""
    for name, place in (("etcd", "/usr/local/bin/real-etcd"), ("etcdctl", "/usr/local/bin/etcdctl")):
        machine.run(f"touch {place} && mount -r --bind {etcd_program(name, variable)} {place}")
    for name, text in PACKAGE.items():
        path = machine.home / "etcd-server" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
    machine.run("dpkg-deb --build etcd-server && dpkg --install etcd-server.deb")


def start_etcd(machines: list[Machine], variable: str) -> Witness:
    members = ",".join(f"{machine.name}=http://{machine.address}:2380" for machine in machines)
    for machine in machines:
        install_etcd(machine, variable)
        machine.path("/etc/default/etcd").write_text(SETTINGS.format(address=machine.address, members=members))
    at_once(machines, Block(__file__, "", "systemctl enable --now etcd"))
    witness = Witness(machines[0])
    witness.check_cluster(machines)
    return witness


def switch(machine: Machine, program: str) -> None:
    machine.run(f"export SYSTEMD_EDITOR='sed -i s/^ExecStart=[a-z]*/ExecStart={program}/'")
    machine.execute(SWITCHES[program])
    machine.run(f"readlink /proc/$(systemctl show -P MainPID etcd)/exe | grep '{program}$'")


def move_to_service(machine: Machine) -> None:
    for part in ("tee", "systemctl"):
        machine.execute(MIGRATE.block("Move to", part))
    assert machine.attempt("systemctl start etcd")[0] != 0, "etcd's unit starts without the data"
    machine.run(f"test -f /var/lib/cairn/member/cairn.redb && etcdctl member list | grep ', {machine.name},'")


def migrate_a_server(site: Site) -> None:
    witness = start_etcd([install(site, "apt install")], "CAIRN_ETCD_BIN_DIR")
    (machine,) = site.machines
    (endpoint,) = endpoints(site.machines)
    machine.execute(MIGRATE.block("A single server", "snapshot save"))
    switch(machine, "cairn")
    machine.run("cairn endpoint health")
    witness.check(endpoint)
    (line,) = re.findall(".*took over the data directory of etcd.*", machine.journal())
    logged = json.loads(line)
    assert str(logged["hash"]) in witness.etcdctl(endpoint, f"endpoint hashkv --rev {logged['revision']}")
    # An upgrade of etcd-server replaces its scripts.
    for package in ("./cairn-etcd_*.deb", "--reinstall ./etcd-server.deb"):
        machine.run(f"apt install {package}")
        for removal in ("dpkg --purge", "apt remove"):
            status, output = machine.attempt(f"{removal} etcd-server")
            assert status != 0 and "move the member to cairn.service" in output, output
        witness.check(endpoint)
    # etcd can replay so short a WAL even without the export, but Cairn would then refuse the directory.
    for program in ("etcd", "cairn"):
        switch(machine, program)
        witness.check(endpoint)
    move_to_service(machine)
    machine.execute(MIGRATE.block("Move to", "apt purge"))
    machine.run("test ! -e /var/lib/etcd && test /usr/bin/etcd -ef /usr/bin/cairn && systemctl restart cairn")
    witness.check(endpoint)


def switch_all(site: Site, witness: Witness, block: Block, program: str, scheme: str = "http") -> None:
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
            witness.check(*endpoints([machine], scheme))
    assert "Every member runs" in command.result(), command.result()
    witness.check_cluster(site.machines, scheme)


def migrate_a_cluster(site: Site) -> None:
    # An older etcd, so that there is a cluster version to raise.
    witness = start_etcd([new_machine(site) for _ in range(3)], "CAIRN_CLUSTER_ETCD_BIN_DIR")
    operator = site.operator
    link_package(site, operator)
    operator.run(f"export ETCDCTL_ENDPOINTS={','.join(endpoints(site.machines))}")
    operator.execute(CHECK)
    switch_all(site, witness, FORWARD, "cairn")
    switch_all(site, witness, MIGRATE.block("Roll back", "--back"), "etcd")
    operator.execute(CHECK)
    switch_all(site, witness, FORWARD, "cairn")

    operator.execute(MIGRATE.block("Finish", "migrate finish"))
    until("the version rises", lambda: '"etcdcluster":"3.7' in operator.run("curl -fsS 10.0.0.1:2379/version"))
    for machine in site.machines:
        old_files = machine.path("/var/lib/etcd/default/member/etcd-before-cairn")
        assert old_files.exists()
        machine.execute(MIGRATE.block("Finish", "migrate clean"))
        assert not old_files.exists()
        move_to_service(machine)
    witness.check_cluster(site.machines)
