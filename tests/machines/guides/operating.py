"""Follows the guides that change a member or a cluster that has data."""

import os

from tests.common.suite import until
from tests.machines.guides.deploying import (
    SETTINGS,
    START,
    TEST,
    check_tls,
    configure,
    configure_tls,
    download,
    install,
    link_package,
    new_machine,
)
from tests.machines.guides.machines import Machine, Site, at_once
from tests.machines.guides.pages import BY_HAND, CHANGE, PRODUCTION, RECOVER, SECURITY, UPGRADE
from tests.machines.guides.witness import Witness, endpoints

DEFAULT_CLUSTER = "cdf818194e3a8c32"
LOCAL = "127.0.0.1:2379"
SET_ASIDE = RECOVER.block("Set the data aside", "stop cairn")
RESTORE_FILE = RECOVER.block("Restore with", "snapshot restore")
RESCUE = RESTORE_FILE.replace("backup.db", "/var/lib/cairn-old/cairn.redb")
RESTART = BY_HAND.block("Accept both", "systemctl")


def start_cluster(site: Site) -> Witness:
    """Three members without TLS. Adds the machines that are missing."""
    machines = site.machines
    while len(machines) < 3:
        new_machine(site)
    configure(*machines)
    at_once(machines, START)
    witness = Witness(site.operator)
    witness.check_cluster(machines)
    return witness


def start_alone(site: Site) -> tuple[Machine, Witness]:
    """A member without any settings."""
    machine = new_machine(site)
    machine.execute(START)
    witness = Witness(machine)
    witness.check(LOCAL)
    return machine, witness


def require_passwords(site: Site, witness: Witness) -> None:
    site.machines[0].execute(SECURITY.block("Enable authentication"))
    witness.login = " --user root:secret"
    for machine in site.machines:
        machine.run("export ETCDCTL_USER=root:secret")


def reset_password(site: Site, witness: Witness) -> None:
    machine = site.machines[0]
    machine.run("cairn user add root:lost && cairn auth enable")
    issue, settings, *others = (block.for_cairn_service() for block in SECURITY.below("Reset"))
    machine.execute(issue)
    machine.append(SETTINGS, settings)
    for block in others:
        machine.execute(block)
    assert "authentication failed" in machine.attempt("cairn get any --user root:lost")[1]
    witness.login = " --user root:" + machine.run("printf %s $password")


def lost_password(site: Site) -> None:
    witness = start_cluster(site)
    reset_password(site, witness)
    witness.check_cluster(site.machines)


def lost_password_alone(site: Site) -> None:
    _, witness = start_alone(site)
    reset_password(site, witness)
    witness.check(LOCAL)


def grow(site: Site) -> None:
    first, witness = start_alone(site)
    others = [new_machine(site), new_machine(site)]
    configure(first, *others)
    first.execute(PRODUCTION.block("Grow"))
    for machine in others:
        machine.execute(START)
    witness.check_cluster(site.machines)
    first.execute(TEST)
    first.run("systemctl stop cairn")
    witness.check(*endpoints(others))

    first.run("systemctl start cairn")
    removal, disable = (block.for_cairn_service() for block in CHANGE.below("Remove a machine"))
    first.run(f"echo ETCD_JOIN={first.address} >> {SETTINGS} && echo ETCD_CLUSTER_SIZE=1 >> {SETTINGS}")
    for machine in reversed(others):
        first.run(removal.commands()[0].replace("m4", machine.name))
        machine.execute(disable)
    first.run("systemctl restart cairn")
    witness.check_cluster([first])


def change_urls(site: Site) -> None:
    test = BY_HAND.block("Change the URLs", "curl")
    for machine in site.machines:
        machine.execute(test)
    first = site.machines[0]
    assert first.attempt(test.text.replace("/peer.", "/server."))[0] != 0, "a wrong certificate passes"
    first.execute(BY_HAND.block("Change the URLs", "member update"))


def add_tls(site: Site) -> None:
    witness = start_cluster(site)
    configure_tls(site)
    for machine in site.machines:
        machine.append(SETTINGS, BY_HAND.block("Accept both", "ETCD_"))
        machine.execute(RESTART)
        witness.check(*endpoints(site.machines))
    change_urls(site)
    for machine in site.machines:
        machine.append(SETTINGS, BY_HAND.block("Require TLS"))
        machine.execute(RESTART)
        witness.check(*endpoints(site.machines, "https"))
    check_tls(site, witness)


def add_tls_after_an_outage(site: Site) -> None:
    witness = start_cluster(site)
    require_passwords(site, witness)
    configure_tls(site)
    for machine in site.machines:
        machine.run("systemctl --no-block try-restart cairn")
    last = site.machines[-1]
    last.execute(BY_HAND.block("Add TLS", "export"))
    until("status reports the outage", lambda: "the quorum is lost" in last.attempt("cairn status")[1])
    until("the log has the cause", lambda: "first record does not look like a TLS handshake" in last.journal())
    by_certificate = "ETCDCTL_USER= cairn status"
    until("status names the cause", lambda: "stored peer URL" in " ".join(last.attempt(by_certificate)[1].split()))
    for machine in site.machines:
        machine.append(SETTINGS, BY_HAND.block("Accept both", "ETCD_"))
    at_once(site.machines, RESTART)
    change_urls(site)
    witness.check(*endpoints(site.machines, "https"))


def rescue(site: Site) -> None:
    machine, witness = start_alone(site)
    witness.check(*[LOCAL] * 5)
    require_passwords(site, witness)
    machine.run("systemctl stop cairn")
    (wal,) = machine.path("/var/lib/cairn/member/wal").glob("*.wal")
    with wal.open("r+b") as file:
        file.seek(file.read(1 << 20).index(b"witness/1"))
        file.write(b"damage")
    assert machine.attempt(START.text)[0] != 0, "the member starts with a damaged WAL"
    for block in (SET_ASIDE, RESCUE, START):
        machine.execute(block)
    witness.check(LOCAL)
    assert witness.ask(LOCAL, "get any")["header"]["revision"] > 10**9, "revisions can repeat"
    assert DEFAULT_CLUSTER not in machine.run("cairn status")

    # A second rescue must not restore the files of the first.
    for block in (SET_ASIDE, RESCUE, START):
        machine.execute(block)
    witness.check(LOCAL)

    machine.run("rm /var/lib/cairn/member/cairn.redb && cairn snapshot save rescued.db")
    for command in (*SET_ASIDE.commands(), *RESCUE.commands(), START.text):
        machine.run(command.replace("/var/lib/cairn-old/cairn.redb", "rescued.db"))
    witness.check(LOCAL)


def upgrade(site: Site) -> None:
    # Each installation costs seconds. If both packages have the same binary, one machine shows as much as three.
    count = 3 if os.environ.get("CAIRN_RELEASED_BIN") else 1
    upgraded = [install(site, "apt install", "earlier") for _ in range(count)]
    upgraded[0].run(f"dpkg --install {site.packages}/current/cairn-etcd_*.deb")
    witness = start_cluster(site)
    link_package(site, site.operator)
    site.operator.run(f"export ETCDCTL_ENDPOINTS={','.join(endpoints(site.machines))}")
    # The rollback has the same steps.
    for folder in ("current", "earlier"):
        site.operator.execute(UPGRADE.block("Upgrade", "snapshot save"))
        for machine in upgraded:
            download(site, machine, folder)
            # The package restarts cairn.service by itself.
            machine.run(UPGRADE.block("Upgrade", "apt install").commands()[0])
            site.operator.execute(UPGRADE.block("Upgrade", "endpoint health"))
            expect_version_of_package(machine)
            witness.check(*endpoints(site.machines))
        upgraded[0].run("etcdctl version && etcd --version")


def expect_version_of_package(machine: Machine) -> None:
    version = machine.run("dpkg-deb --field cairn_*.deb Version").strip()
    assert machine.run("dpkg-query --show cairn").split() == ["cairn", version]
    # The package does not wait for the restart that it requests, so the old process may have been the healthy one.
    machine.run("test /proc/$(systemctl show -P MainPID cairn)/exe -ef /usr/bin/cairn  # repeat until it has restarted")
    row = f"^{machine.name} .* {version.removesuffix('~')} "
    machine.run(f"cairn status | grep '{row}'  # repeat until the member responds in time")
