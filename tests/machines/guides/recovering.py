"""Follows the guide on recovery under cairn.service. changing.py replaces a disk and a machine, and accidents.py all addresses."""

import re

from tests.machines.guides.applying import Fleet
from tests.machines.guides.deploying import SECRET, SETTINGS, START, new_machine
from tests.machines.guides.machines import Machine, Site, at_once
from tests.machines.guides.operating import RESCUE, RESTORE_FILE, SET_ASIDE, require_passwords, start_cluster
from tests.machines.guides.pages import PRODUCTION, RECOVER, WORKSTATION, Block
from tests.machines.guides.witness import Witness, endpoints

FORCE = RECOVER.block("Most", "FORCE_NEW_CLUSTER").for_cairn_service()
PREPARE = RECOVER.block("Restore with", "--files-only")
RESTORE = RECOVER.block("Restore with", "systemd-run")
FINISH = RECOVER.block("Restore with", "check cluster")


def follow(blocks: list[Block], operator: Machine, members: list[Machine]) -> None:
    """Executes the blocks in their order, each where the page says."""
    for block in blocks:
        if block.where == WORKSTATION:
            operator.execute(block)
        elif block.where == "every":
            at_once(members, block)
        else:
            members[0].execute(block)


def recover(site: Site) -> None:
    """The cluster of `cairn init`, with encrypted backups, goes through one recovery after another on the same machines."""
    cluster, operator = Fleet(site), site.operator
    members = first, second, third = cluster.create_idle(PRODUCTION.block("Init", "backup.key"))
    witness = Witness(operator)
    witness.check(*endpoints([third, second, first], "https"))
    # An NFS server with root_squash treats root as this user.
    for command in ("backup verify", "restore --data-dir /tmp/restored"):
        status, output = first.attempt(f"sudo -u nobody cairn {command} file:///srv/backups")
        assert status != 0 and "cannot read /srv/backups: Permission denied" in output, output

    def recover_by(*blocks: Block) -> None:
        follow([*blocks, FINISH], operator, members)
        witness.check_cluster(members, "https")

    recover_by(SET_ASIDE, PREPARE, RESTORE)
    operator.run("rm -r cairn-cluster")
    recover_by(SET_ASIDE, *PRODUCTION.below("The cluster folder is lost"), PREPARE, RESTORE)
    recover_by(SET_ASIDE, PREPARE, RESCUE)
    operator.execute(RECOVER.block("The database is damaged"))
    operator.run(f"scp -q rescued.db {first.address}:")
    recover_by(SET_ASIDE, PREPARE, RESTORE_FILE.replace("backup.db", "rescued.db"))

    third.power_off()
    first.execute(FORCE)
    second.execute(SET_ASIDE)
    second.rebuild()
    members = [first, second, site.add()]
    operator.execute(RECOVER.block("Most", "cairn init"))
    witness.check_cluster(members, "https")


def lose_disks(*machines: Machine) -> None:
    for machine in machines:
        machine.run("systemctl stop cairn && rm -r /var/lib/cairn/member")


def lost_disks(site: Site) -> None:
    """A cluster that was set up by hand, and whose operator has only a password."""
    witness = start_cluster(site)
    require_passwords(site, witness)
    first, *others = site.machines
    others[0].execute(SET_ASIDE)
    others[0].execute(START)
    witness.check_cluster(site.machines)

    own, *lost = (witness.ask(url, "endpoint status")[0]["Status"] for url in endpoints(site.machines))
    lose_disks(*others)
    first.run("{ ! cairn status; } 2>&1 | grep 'quorum is lost.* 2 of the 3'  # repeat until it has noticed")
    for command in ("status", "endpoint status -w table"):
        code, report = first.attempt(f"cairn {command}")
        assert code == 2 and all(f"{status['header']['member_id']:x}" in report for status in lost), report
        assert int(re.findall(r"Raft index (\d+)", report)[0]) >= own["raftIndex"], report
    first.execute(FORCE)
    for machine in others:
        machine.execute(START)
    witness.check_cluster(site.machines)
    assert "authentication is on" in first.attempt("ETCDCTL_USER= cairn status")[1]

    assert "backing up" in first.run("script -qec 'cairn backup now' /dev/null"), "a terminal shows no progress"
    first.run("cairn backup verify file:///srv/backups")
    lose_disks(*site.machines)
    first.execute(RESTORE)
    at_once(site.machines, START)
    witness.check_cluster(site.machines)

    assert "backing up" not in first.run("cairn backup now")
    lose_disks(*site.machines)
    for machine in site.machines:
        machine.run(f"echo ETCD_RESTORE_IF_EMPTY=true >> {SETTINGS}")
    at_once(site.machines, START)
    witness.check_cluster(site.machines)


def lost_region(site: Site) -> None:
    witness = start_cluster(site)
    members, standby = list(site.machines), new_machine(site)
    require_passwords(site, witness)
    settings = [f"CLUSTER_SECRET={SECRET}", f"REPLICA_OF=http://{members[0].address}:2380", "NAME=standby"]
    settings += ["LISTEN_CLIENT_URLS=http://0.0.0.0:2379", f"ADVERTISE_CLIENT_URLS=http://{standby.address}:2379"]
    settings += [f"{kind}_PEER_URLS=http://{standby.address}:2380" for kind in ("LISTEN", "INITIAL_ADVERTISE")]
    standby.run(f"printf 'ETCD_%s\\n' {' '.join(settings)} >> {SETTINGS}")
    standby.execute(START)
    witness.check(*endpoints([standby]))
    lose_disks(*members)
    standby.run("cairn replica promote --dry-run && cairn replica promote --failover")
    witness.check_cluster([standby])
