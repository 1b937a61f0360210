"""Follows the guides for a running cluster of `cairn init`. Their examples continue each other."""

import re

from tests.common.suite import until
from tests.machines.guides.applying import Fleet
from tests.machines.guides.machines import Machine, Site
from tests.machines.guides.migrated import DELETE_OLD_BACKUPS, LEAKED
from tests.machines.guides.operating import DEFAULT_CLUSTER, RESTORE_FILE, SET_ASIDE
from tests.machines.guides.pages import BACKUP, ERASE, INSPECT, SECURITY, TENANTS, TROUBLESHOOTING, UNDO, Block
from tests.machines.guides.recovering import FINISH, PREPARE, RESTORE, follow
from tests.machines.guides.witness import Witness


def daily(site: Site) -> None:
    cluster, operator = Fleet(site), site.operator
    compress = Block("one member compresses", "", "echo ETCD_COMPRESSION=zstd >> cairn-cluster/10.0.0.1/cairn.env")
    keep = Block("all keep history", "", "echo ETCD_KEEP_HISTORY=6h >> cairn-cluster/cluster.env")
    members = cluster.create_idle(keep, compress)
    cluster.lead(members[0])
    until("it has no problem", lambda: "Nothing needs" in operator.run("cairn status"))
    # The variables of `client.env` stay. A migrated cluster's jobs run the block that sets others.
    for block in (*TROUBLESHOOTING.blocks, *INSPECT.blocks):
        if block != INSPECT.block("Connect"):
            operator.execute(block)
    undo(operator, members[0])
    add_user, try_certificate = SECURITY.below("Users and roles")
    operator.execute(add_user)
    operator.run("cairn cert client ann --dir cairn-cluster/certs")
    operator.execute(try_certificate)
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
    operator.execute(BACKUP.block("Check"))
    # The service's settings have the URL.
    as_service = RESTORE.commands()[0].partition("restore")[0]
    assert "can be restored" in member.run(f"{as_service} backup verify")
    operator.run("cairn compact --physical 14")
    operator.execute(UNDO.block("From a backup", "scp"))
    from_backup = UNDO.block("From a backup", "--backup-url").for_cairn_service()
    # This is the second deletion.
    from_backup = from_backup.replace("11 --seen 12", "13 --seen 14").replace("revision 11", "revision 13")
    member.execute(
        from_backup.replace(r'sudo -u cairn ".*?" ', as_service).replace(r"--backup-url \S+", "--from-backup")
    )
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
    setting = ERASE.block("3.").replace(r"\| sudo tee.*", ">> cairn-cluster/cluster.env")
    operator.run(f"scp -q clean.db {first.address}: && {setting.text}")
    follow([SET_ASIDE, PREPARE, RESTORE_FILE.replace("backup.db", "clean.db"), FINISH], operator, members)
    witness.check_cluster(members, "https")
    assert DEFAULT_CLUSTER not in operator.run("cairn status")
    operator.execute(ERASE.block("4.", "backup verify"))
    first.run(DELETE_OLD_BACKUPS)
    search = ERASE.block("4.", "grep").for_cairn_service()
    assert "/var/lib/cairn-old/" in first.run(search.commands()[-1]), "the search misses a copy"
    for machine in members:
        machine.execute(search)
        assert machine.attempt(f"grep -rl -e {LEAKED} -e /app/ /var/lib/cairn /srv/backups") == (1, "")
        assert LEAKED not in machine.journal()
    assert LEAKED not in operator.attempt("cairn history /app/password --values")[1]
