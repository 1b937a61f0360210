"""Follows the guides for a running cluster of `cairn init`. Their examples continue each other."""

import re

from applying import Cluster
from machines import Machine, Site, at_once
from operating import DEFAULT_CLUSTER
from pages import BACKUP, ERASE, INSPECT, SECURITY, TENANTS, TROUBLESHOOTING, UNDO, Block
from suite import until
from witness import Witness

LEAKED = "hunter2-leaked"


def daily(site: Site) -> None:
    cluster, operator = Cluster(site), site.operator
    compress = Block("one member compresses", "", "echo ETCD_COMPRESSION=zstd >> cairn-cluster/10.0.0.1/cairn.env")
    members = cluster.create_idle(TENANTS.block("Keep history", "KEEP_HISTORY"), compress)
    cluster.lead(members[0])
    until("it has no problem", lambda: "Nothing needs" in operator.run("cairn status"))
    for block in (*TROUBLESHOOTING.blocks, *INSPECT.blocks):
        operator.execute(block)
    undo(operator, members[0])
    operator.execute(SECURITY.block("Users and roles"))
    operator.execute(BACKUP.block("A snapshot"))
    operator.execute(TENANTS.block("Keep history", "tenant set"))
    operator.execute(TENANTS.block("Several"))
    erase_a_secret(operator, members)


def undo(operator: Machine, member: Machine) -> None:
    orders = "cairn get /shop/orders --prefix --print-value-only"
    operator.execute(UNDO.block("Undo a change", "cairn del"))
    operator.execute(UNDO.block("Undo a change", "cairn log"))
    operator.run(re.findall("To write it: (.*)", operator.execute(UNDO.block("Undo a change", "--dry-run")))[0])
    assert operator.run(orders) == "order 1\norder 2\n"

    operator.run("cairn del /shop/orders --prefix")
    operator.execute(BACKUP.block("Check", "backup now"))
    member.execute(BACKUP.block("Check", "backup verify"))
    operator.run("cairn compact --physical 14")
    operator.execute(UNDO.block("From a backup", "scp"))
    member.execute(UNDO.block("From a backup", "--from-backup"))
    assert operator.run(orders) == "order 1\norder 2\n"
    assert member.run("find /run ~ -name root.key") == ""


def erase_a_secret(operator: Machine, members: list[Machine]) -> None:
    first, witness = members[0], Witness(operator)
    witness.check_cluster(members, "https")
    operator.run(f"cairn put /app/password {LEAKED * 100} && cairn put /app/copy {LEAKED * 100} && cairn backup now")
    revision = witness.ask("https://10.0.0.1:2379", "put /app/password changed")["header"]["revision"]
    operator.run(f"cairn compact {revision} && cairn history /app/password --values | grep {LEAKED}")
    outputs = [operator.run(command) for command in ERASE.block("1.").commands() + ERASE.block("2.").commands()]
    assert outputs[-1] == "FOUND\n", "the search misses a copy"
    operator.run("cairn del /app/copy && cairn put /app/password changed")
    operator.execute(ERASE.block("1."))
    operator.execute(ERASE.block("2."))
    for machine in members:
        machine.run(f"grep -rq {LEAKED} /var/lib/cairn/member/wal && grep -rq {LEAKED} /srv/backups")
    at_once(members, ERASE.block("3.", "systemctl"))
    operator.execute(ERASE.block("3.", "BACKUP_URL"))
    first.execute(ERASE.block("4."))
    operator.execute(ERASE.block("5."))
    witness.check_cluster(members, "https")
    assert DEFAULT_CLUSTER not in operator.run("cairn status")
    first.execute(ERASE.block("6.", "backup verify"))
    assert "/var/lib/cairn-leaked/" in first.run(ERASE.block("6.", "grep").commands()[-1]), "the search misses a copy"
    for machine in members:
        machine.execute(ERASE.block("6.", "grep"))
        assert machine.attempt(f"grep -rl -e {LEAKED} -e /app/ /var/lib/cairn /srv/backups") == (1, "")
        assert LEAKED not in machine.journal()
    assert LEAKED not in operator.attempt("cairn history /app/password --values")[1]
