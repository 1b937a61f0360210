"""Follows the guides' main steps on a cluster that came from etcd, with etcd's unit, flags and user, TLS and authentication."""

import re

from tests.common.suite import until
from tests.machines.guides.deploying import install, link_package, new_machine
from tests.machines.guides.machines import Machine, Site, at_once
from tests.machines.guides.migrating import CHECK, FORWARD, install_etcd, switch_all
from tests.machines.guides.migrating import SETTINGS as URLS
from tests.machines.guides.pages import (
    BACKUP,
    CHANGE,
    ERASE,
    INSPECT,
    RECOVER,
    REPLICAS,
    REVOKE,
    SECURITY,
    UNDO,
    UPGRADE,
    Block,
)
from tests.machines.guides.witness import Witness, endpoints

SETTINGS = "/etc/default/etcd"
MEMBERS = "m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380"
TLS = """\
ETCD_INITIAL_CLUSTER_TOKEN=production
ETCD_CERT_FILE=/etc/etcd/server.crt
ETCD_KEY_FILE=/etc/etcd/server.key
ETCD_TRUSTED_CA_FILE=/etc/etcd/ca.crt
ETCD_CLIENT_CERT_AUTH=true
ETCD_PEER_CERT_FILE=/etc/etcd/peer.crt
ETCD_PEER_KEY_FILE=/etc/etcd/peer.key
ETCD_PEER_TRUSTED_CA_FILE=/etc/etcd/peer-ca.crt
ETCD_PEER_CLIENT_CERT_AUTH=true
"""
MEMBER_ID = r"\b[0-9a-f]{16}\b"
SET_ASIDE = RECOVER.block("Set the data aside", "stop etcd")
LEAKED = "hunter2-leaked"
DELETE_OLD_BACKUPS = "find /srv/backups -mindepth 1 -maxdepth 1 ! -name erased-1 -exec rm -r {} +"


def for_machine(block: Block, example: int, machine: Machine) -> Block:
    """The block with this machine's name and peer URL in place of those of the example."""
    block = block.replace(rf"(--name |add |remove |=\"|…)m{example}\b", rf"\g<1>{machine.name}")
    return block.replace(
        rf"(-urls |=\"|…{machine.name}=)https://10\.0\.0\.{example}:", rf"\1https://{machine.address}:"
    )


class Migrated:
    def __init__(self, site: Site, first: Machine) -> None:
        """Starts etcd on `first` and two more machines, migrates it, and turns the backups on."""
        self.site, self.operator = site, site.operator
        self.members = [first, new_machine(site), new_machine(site)]
        # The operator's shell is busy during the migration.
        self.witness = Witness(first)
        first.run(f"ln -s {self.operator.home}/certs .")
        link_package(site, self.operator)
        # This stands in for the operator's own CA.
        self.operator.run("for kind in server peer; do cairn cert $kind 10.0.0.{1..4}; done; cairn cert client root")
        for machine in self.members:
            self.prepare(machine)
        at_once(self.members, Block(__file__, "", "systemctl enable --now etcd"))
        self.operator.execute(INSPECT.block("Connect"))
        self.operator.run("cairn user add root:lost && cairn user grant-role root root && cairn auth enable")
        self.check()

        self.operator.execute(CHECK)
        switch_all(site, self.witness, FORWARD, "cairn", "https")
        first.run("chown etcd: /srv/backups")
        self.restart_with(BACKUP.block("Turn backups on"))

    def prepare(self, machine: Machine) -> None:
        machine.run("useradd --system --uid 380 --user-group etcd")
        install_etcd(machine, "CAIRN_ETCD_BIN_DIR")
        files = f"{self.operator.home}/certs/{{*ca.crt,server.*,peer.*}}"
        machine.run(f"install -D -o etcd -m 0400 -t /etc/etcd {files}")
        urls = URLS.replace("http:", "https:").format(address=machine.address, members=MEMBERS)
        machine.path(SETTINGS).write_text(urls + TLS)

    def spare_machine(self) -> Machine:
        machine = new_machine(self.site)
        self.prepare(machine)
        machine.run("sed -i s/^ExecStart=etcd/ExecStart=cairn/ /usr/lib/systemd/system/etcd.service")
        machine.run("systemctl daemon-reload")
        return machine

    def check(self, members: list[Machine] | None = None) -> None:
        self.witness.check_cluster(members or self.members, "https")

    def restart_with(self, block: Block) -> None:
        for machine in self.members:
            machine.execute(block)
            self.operator.execute(CHANGE.block("Change a setting", "endpoint health"))

    def start_as_printed(self, machine: Machine, output: str, start: Block) -> None:
        """The editor appends the variables that `member add` has printed."""
        (machine.home / "printed").write_text("".join(re.findall("^ETCD_.*\n", output, re.MULTILINE)))
        machine.run(f"export EDITOR='sed -i $r{machine.home}/printed'")
        machine.execute(start)

    def add_learner(self, machine: Machine) -> Block:
        """Returns the block that promotes it."""
        add, start, promote = CHANGE.below("Add a machine")
        output = self.operator.execute(for_machine(add, 4, machine))
        self.start_as_printed(machine, output, start)
        return promote.replace(MEMBER_ID, re.findall(r"Member +(\w+) added", output)[0])

    def add(self, machine: Machine) -> None:
        self.operator.execute(self.add_learner(machine))

    def add_to_promoted_standby(self, machine: Machine) -> None:
        """The leader promotes the learner before a person could."""
        ((promote, _),) = self.add_learner(machine).steps()
        health = f"cairn endpoint health --endpoints https://{machine.address}:2379"
        until("the learner is promoted", lambda: self.operator.attempt(health)[0] == 0)
        assert self.operator.attempt(promote)[1].endswith("can only promote a learner member\n")

    def restore_file(self, block: Block) -> None:
        for machine in self.members:
            machine.execute(for_machine(block, 1, machine))


def recover_migrated(site: Site) -> None:
    cluster = Migrated(site, new_machine(site))
    operator, (first, second, third) = cluster.operator, cluster.members
    replace, start, check = RECOVER.below("Rejoin with `member add`")
    second.execute(SET_ASIDE)
    cluster.start_as_printed(second, operator.execute(replace), start)
    operator.execute(check)
    cluster.check()

    operator.execute(BACKUP.block("Check"))
    restore_all(cluster)

    at_once([second, third], SET_ASIDE)  # They are lost
    first.execute(RECOVER.block("Most", "FORCE_NEW_CLUSTER"))
    for machine in (second, third):
        cluster.add(machine)
    cluster.check()

    fourth = cluster.spare_machine()
    cluster.add(fourth)
    cluster.check([*cluster.members, fourth])
    remove, disable = CHANGE.below("Remove a machine")
    operator.execute(remove)
    fourth.execute(disable)
    cluster.check()

    third.power_off()
    fourth.execute(SET_ASIDE)
    output = operator.execute(for_machine(replace.replace("remove m2", "remove m3"), 2, fourth))
    cluster.start_as_printed(fourth, output, start)
    operator.execute(check)
    cluster.check([first, second, fourth])


def restore_all(cluster: Migrated) -> None:
    """From the backups, from a snapshot, and from a database without its WAL."""
    operator, members, (first, *others) = cluster.operator, cluster.members, cluster.members
    from_backups, from_file, start, check = RECOVER.below("Restore every member")

    def finish() -> None:
        at_once(members, start)
        operator.execute(check)
        cluster.check()

    at_once(members, SET_ASIDE)
    output = first.execute(from_backups.replace("--name m1", "--initial-cluster-token production --name m1"))
    for machine in others:
        arguments = re.findall(f"# on {machine.name}\n *cairn(.*)", output)[0]
        machine.run(f'sudo -E -u etcd "$(command -v cairn)"{arguments}')
    finish()

    operator.execute(RECOVER.block("The database is damaged"))
    at_once(members, SET_ASIDE)
    cluster.restore_file(from_file.replace("backup.db", f"{operator.home}/rescued.db"))
    finish()

    at_once(members, SET_ASIDE)
    first.run("cp /var/lib/etcd-old/cairn.redb .")
    cluster.restore_file(from_file.replace("backup.db", f"{first.home}/cairn.redb"))
    finish()


def operate_migrated(site: Site) -> None:
    cluster = Migrated(site, install(site, "apt install"))
    operator, first = cluster.operator, cluster.members[0]
    cluster.restart_with(CHANGE.block("Change a setting", "tee"))
    save, upgrade, check = UPGRADE.below("Upgrade")
    operator.execute(save)
    first.execute(upgrade)
    operator.execute(check)
    revoke_a_key(cluster)

    issue, settings, *others = SECURITY.below("Reset")
    first.execute(issue)
    first.append(SETTINGS, settings)
    for block in others:
        first.execute(block)
    operator.run(f"cairn get any --user root:{first.run('printf %s $password')}")

    undo_from_a_backup(cluster)
    erase_a_secret(cluster)
    use_a_standby(cluster)


def revoke_a_key(cluster: Migrated) -> None:
    operator = cluster.operator
    operator.run("cairn cert client shop")
    ask = "curl -sk --cert certs/shop.crt --key certs/shop.key https://{}:2379/version"

    def admitted() -> set[bool]:
        return {operator.attempt(ask.format(machine.address))[0] == 0 for machine in cluster.members}

    assert admitted() == {True}
    operator.run("cairn cert revoke shop")
    for machine in cluster.members:
        machine.run(f"cp {operator.home}/certs/ca.crl .")
        machine.execute(REVOKE.block("A key is lost"))
    setting = CHANGE.block("Change a setting", "tee")
    cluster.restart_with(setting.replace(r"ETCD_\w+=\d+", "ETCD_CLIENT_CRL_FILE=/etc/etcd/ca.crl"))
    assert admitted() == {False}


def undo_from_a_backup(cluster: Migrated) -> None:
    operator = cluster.operator
    operator.run("cairn put /shop/orders/1 one")
    revision = cluster.witness.ask("https://10.0.0.1:2379", "put /shop/orders/2 two")["header"]["revision"]
    operator.run("cairn backup now && cairn del /shop/orders --prefix")
    lend, undo = UNDO.below("From a backup")
    operator.execute(lend)
    cluster.members[0].execute(undo.replace("--to 11 --seen 12", f"--to {revision} --seen {revision + 1}"))
    assert operator.run("cairn get /shop/orders --prefix --print-value-only") == "one\ntwo\n"


def erase_a_secret(cluster: Migrated) -> None:
    operator, members = cluster.operator, cluster.members
    operator.run(f"cairn put /app/password {LEAKED} && cairn backup now")
    operator.execute(ERASE.block("1."))
    operator.execute(ERASE.block("2."))
    at_once(members, ERASE.block("3."))
    _, from_file, start, check = RECOVER.below("Restore every member")
    at_once(members, SET_ASIDE)
    cluster.restore_file(from_file.replace("backup.db", f"{operator.home}/clean.db"))
    at_once(members, start)
    operator.execute(check)
    operator.execute(ERASE.block("4.", "backup verify"))
    members[0].run(DELETE_OLD_BACKUPS)
    for machine in members:
        machine.run(f"grep -rq {LEAKED} /var/lib/etcd-old")
        machine.execute(ERASE.block("4.", "grep"))
        assert machine.attempt(f"grep -rl {LEAKED} /var/lib/etcd /srv/backups") == (1, "")
    operator.execute(INSPECT.block("Connect"))
    cluster.check()


def use_a_standby(cluster: Migrated) -> None:
    """The cluster moves to a standby, which is then lost."""
    operator, (first, *others), standby = cluster.operator, cluster.members, cluster.spare_machine()
    standby.run(f"sed -i /^ETCD_INITIAL_CLUSTER/d {SETTINGS}")
    standby.append(SETTINGS, REPLICAS.block("Add standbys"))
    standby.run("systemctl start etcd")
    cluster.witness.check(*endpoints([standby], "https"))
    operator.execute(REPLICAS.block("Move"))
    for machine in cluster.members:
        machine.run(f"echo ETCD_REPLICA_OF=https://{standby.address}:2380 >> {SETTINGS}")
    until("the old members serve", lambda: operator.attempt("cairn endpoint health")[0] == 0)
    # The corrected settings must also suit a restart.
    first.run("systemctl restart etcd")
    cluster.witness.check(*endpoints([*others, first], "https"))

    standby.power_off()
    operator.execute(REPLICAS.block("Recover"))
    at_once(others, SET_ASIDE)
    for machine in cluster.members:
        machine.run(f"sed -i /^ETCD_REPLICA_OF/d {SETTINGS}")
    for machine in others:
        cluster.add_to_promoted_standby(machine)
    cluster.check()
