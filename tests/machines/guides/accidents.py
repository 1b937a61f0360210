"""What goes wrong around `cairn apply`: bad settings, a second operator, an interruption, and the loss of all machines."""

import re

from tests.common.suite import until
from tests.machines.guides.applying import Fleet, environment
from tests.machines.guides.deploying import SETTINGS
from tests.machines.guides.machines import Machine, Site
from tests.machines.guides.pages import RECOVER

HOSTILE = "sesame'; touch /pwned; $(touch /pwned) `touch /pwned` @ok@"


def accidents(site: Site) -> None:
    cluster, operator = Fleet(site), site.operator
    members = cluster.create("--backup-url file:///srv/backups")
    bad_settings(cluster)
    members[0].run(f"echo ETCD_LOG_LEVEL=warn >> {SETTINGS}")
    cluster.refuse("differs in ETCD_LOG_LEVEL")
    interrupt(cluster)
    cluster.stop_writing()
    operator.run("cairn backup now")

    operator.run("cairn init 10.0.0.1 --dir other")
    cluster.refuse("belongs to another cluster", "--dir other --create --overwrite 10.0.0.1")
    for machine in members:
        machine.run("systemctl stop cairn && mount -t tmpfs empty /var/lib/cairn")
    cluster.refuse("this cluster has run", "--create")
    members[2].execute(RECOVER.block("All machines get", "disable").for_cairn_service())
    for machine in members:
        machine.power_off()
    old, members = members, [site.add() for _ in range(3)]
    for path, reason in (("/srv/backups", "has backups"), ("/srv", "has no working mount")):
        operator.run(f"cairn init 10.0.0.4 --dir third --backup-url file://{path}")
        cluster.refuse(reason, "--dir third --create --package cairn_*.deb")
    for part in ("cairn init", "--files-only"):
        operator.execute(RECOVER.block("Restore with", part))
    members[0].execute(RECOVER.block("Restore with", "systemd-run"))
    operator.execute(RECOVER.block("Restore with", "check cluster"))
    cluster.check(members)
    return_old_machines(operator, old[:2], members[0])


def return_old_machines(operator: Machine, old: list[Machine], member: Machine) -> None:
    for machine in old:
        machine.power_on()
    until("the old cluster is reported", lambda: "OldClusterRuns" in operator.attempt("cairn status")[1], 120)
    (timeline,) = re.findall(r"timeline\s+(\w{16})", operator.execute(RECOVER.block("The old", "cairn status")))
    for machine in old:
        machine.run("systemctl disable --now cairn")
    member.execute(RECOVER.block("The old", "retire").for_cairn_service().replace(r"\b[0-9a-f]{16}\b", timeline))
    command = RECOVER.block("Restore with", "systemd-run").commands()[0]
    assert "would restore" in member.run(f"{command} --dry-run")


def bad_settings(cluster: Fleet) -> None:
    for line, reason in (
        ("ETCD_ELECTION_TIMEOUT=soon", "cluster.env, line"),
        ("ETCD_QUOTA_BACKEND_BYTES=8", "in use"),
        ("ETCD_DATA_DIR=/srv/elsewhere", "has its data in another"),
        ("ETCD_BACKUP_URL=file:///srv/elsewhere", "has no working mount"),
        ("ETCD_CLUSTER_SECRET=sesame-0123456789abcdef0123456789abcdef", "NEW,OLD"),
    ):
        cluster.set(line)
        cluster.refuse(reason)
        cluster.undo()
    # No parser knows that the service may not use this port.
    before = cluster.states()
    cluster.set("ETCD_LISTEN_METRICS_URLS=http://0.0.0.0:22")
    assert "bind: permission denied" in cluster.fail("restored, and it is serving again"), cluster.operator.output()
    assert len(set(before) & set(cluster.states())) == 2, "not exactly one member has restarted"
    cluster.undo()


def interrupt(cluster: Fleet) -> None:
    operator, stale = cluster.operator, cluster.copy_folder()
    operator.run("openssl rand -hex 32 > cairn-cluster/backup.key")
    cluster.set("export ETCD_BACKUP_KEY_FILE=/etc/cairn/backup.key")
    cluster.set(f'export AWS_SECRET_ACCESS_KEY="{HOSTILE}"')
    name = "it's $(cd; cd ..; touch pwned)"
    (operator.home / "cairn-cluster/10.0.0.2" / name).write_text("text")
    files = "find cairn-cluster -type f -exec cksum {} +"
    before = operator.run(files), cluster.states()
    assert "a new backup.key" in cluster.apply("--dry-run --overwrite 10.0.0.1")
    assert (operator.run(files), cluster.states()) == before, "a dry run has changed something"
    assert "pass --yes" in operator.attempt("command cairn apply --overwrite 10.0.0.1")[1]

    operator.run("touch progress; /usr/bin/cairn apply --yes --overwrite 10.0.0.1 &> progress & first=$!")
    until("it has begun", lambda: "[1/3]" in operator.run("cat progress"))
    cluster.fail("another cairn apply is running there for the user admin", f"--dir {stale}")
    until("it restarts the second member", lambda: "[2/3]" in operator.run("cat progress"))
    operator.run("kill -9 $first")
    cluster.apply("--overwrite 10.0.0.1")
    cluster.refuse("newest copy", f"--dir {stale}")
    assert cluster.site.machines[1].path(f"/etc/cairn/{name}").read_text() == "text"
    for variables in map(environment, cluster.site.machines):
        assert variables["AWS_SECRET_ACCESS_KEY"] == HOSTILE and "ETCD_BACKUP_KEY_FILE" in variables
