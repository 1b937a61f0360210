"""Follows the guides that create and change a cluster with `cairn apply`."""

import os
import re

from tests.common.suite import until
from tests.machines.guides.applying import PASSWORD, Fleet, environment, printed
from tests.machines.guides.deploying import SETTINGS, SETTINGS_BLOCK
from tests.machines.guides.machines import Machine, Site
from tests.machines.guides.operating import SET_ASIDE
from tests.machines.guides.pages import BY_HAND, PRODUCTION, RECOVER, REPLICAS
from tests.machines.guides.witness import etcd_program


def production(site: Site) -> None:
    cluster, operator, machines = Fleet(site), site.operator, site.machines
    for _ in range(3):
        site.add().require_sudo_password(PASSWORD)
    steps = printed(operator.execute(PRODUCTION.block("Init", "cairn init")))
    create = PRODUCTION.block("Apply")
    assert steps.commands() == create.commands() + PRODUCTION.block("Check", "status").commands(), steps.text
    cluster.refuse("pass --create", "--package cairn_*.deb")
    output = operator.execute(create)
    assert output.count("Password for sudo") == 1, output
    operator.execute(PRODUCTION.block("Check", "status"))
    operator.run(f"ln -s {os.environ['CAIRN_PROMETHEUS']} /usr/local/bin/prometheus")
    operator.run("prometheus --config.file cairn-cluster/prometheus/prometheus.yml 2> prometheus.log &")
    check_machines(machines)
    check_access(operator)
    cluster.start_writing()
    for typed, reason in (("wrong", "has refused the password"), ('"$PASSWORD"', "The machines match")):
        assert reason in operator.attempt(f"command cairn apply <<< {typed}")[1], operator.output()

    renew(cluster)
    operator.execute(PRODUCTION.block("Edit a setting"))
    assert {environment(machine)["ETCD_QUOTA_BACKEND_BYTES"] for machine in machines} == {str(8 << 30)}
    api = "curl -fsS 127.0.0.1:9090/api/v1"
    until("all are scraped", lambda: operator.attempt(f"{api}/query?query=etcd_server_id")[1].count(":2381") == 3)
    assert "CairnCertificateExpires" in operator.run(f"{api}/rules")

    fourth, first_run = site.add(), environment(machines[0])["INVOCATION_ID"]
    operator.execute(PRODUCTION.block("Add or remove", "--package"))
    cluster.lead(fourth)
    operator.execute(PRODUCTION.block("Add or remove", "--remove"))
    fourth.run("! systemctl is-enabled cairn && ! systemctl is-active cairn && ls /var/lib/cairn/member/cairn.redb")
    cluster.lead(machines[0])
    machines[2].run("systemctl stop cairn && rm -r /var/lib/cairn/member && ln -s member /var/lib/cairn/")
    cluster.refuse("10.0.0.3 is skipped: /var/lib/cairn/member is unreadable", "--overwrite 10.0.0.3")
    machines[2].power_off()
    fifth = site.add()
    operator.execute(RECOVER.block("One machine is lost"))
    machines[1].execute(SET_ASIDE)
    cluster.refuse("is a member without data", "--package cairn_*.deb")
    operator.execute(RECOVER.block("Rejoin with `cairn apply`"))
    assert environment(machines[0])["INVOCATION_ID"] == first_run, "a member has restarted"
    cluster.stop_writing()
    cluster.check([*machines[:2], fifth])


def assignments(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))


def check_machines(machines: list[Machine]) -> None:
    # The suite `production` runs with these settings.
    by_hand = assignments(SETTINGS_BLOCK.text + BY_HAND.block("Add TLS", "ETCD_CERT_FILE").text)
    del by_hand["ETCD_CLUSTER_SECRET"]
    for machine in machines:
        assert by_hand.items() <= assignments(machine.run(f"cat {SETTINGS}")).items()
        assert machine.run("find /srv/backups ! -user cairn") == "", "the users' IDs differ"
        assert machine.run("find /etc/cairn -type f ! -name '*.dpkg-*' -perm /077; find ~ -name '*.key'") == "", (
            "a secret is exposed"
        )
    machines[0].run("cairn backup verify file:///srv/backups")


def check_access(operator: Machine) -> None:
    operator.execute(PRODUCTION.block("Connect"))
    as_shop = f"ETCDCTL_CERT=certs/shop.crt ETCDCTL_KEY=certs/shop.key {etcd_program('etcdctl')}"
    operator.run(f"{as_shop} put /shop/1 value")
    assert "permission denied" in operator.attempt(f"{as_shop} get witness/0")[1]
    for port, login in ((2379, ""), (2380, "--cert certs/shop.crt --key certs/shop.key")):
        assert operator.attempt(f"curl -sSk {login} https://10.0.0.1:{port}/version")[0] != 0, f"{port} is open"


def renew(cluster: Fleet) -> None:
    operator, before, earlier = cluster.operator, cluster.states(), cluster.copy_folder()
    operator.execute(PRODUCTION.block("Issue new"))
    assert cluster.states() == before, "a member has restarted, or has other settings"
    assert not re.search("certificate|alert|x509", operator.run("cat errors"))
    for machine in cluster.site.machines:
        for name, port in (("server", 2379), ("peer", 2380)):
            old, new = (operator.run(f"cat {top}/{machine.address}/{name}.crt") for top in (earlier, "cairn-cluster"))
            shown = operator.attempt(f"openssl s_client -connect {machine.address}:{port} 2> /dev/null")[1]
            assert new != old and new in shown, f"{machine.name} does not present its new {name}.crt"


def standbys(site: Site) -> None:
    """The cluster moves to its standbys, which are then lost."""
    cluster, operator = Fleet(site), site.operator
    first, second = cluster.create(), [site.add() for _ in range(3)]
    operator.execute(PRODUCTION.block("Standbys", "--standby"))
    stale = cluster.copy_folder()
    operator.run("cairn init --promoted")
    cluster.refuse("lists it as a standby")
    operator.run("cairn init --promoted")
    # `cairn init` names each machine after its address.
    operator.execute(REPLICAS.block("Move").replace(r"\bm4\b", "10.0.0.4"))
    # A standby that joins by itself after the plan was printed needs another step than the planned one.
    voters = "cairn member list --endpoints https://10.0.0.4:2379 | grep -c ', started, .*, false$'"
    operator.run(f"{voters} | grep -x 3 # repeat until the other standbys have joined")
    operator.execute(PRODUCTION.block("Standbys", "--promoted\ncairn apply"))
    assert ["ETCD_REPLICA_OF" in environment(machine) for machine in site.machines] == [True] * 3 + [False] * 3
    cluster.refuse("newest copy", f"--dir {stale}")
    cluster.stop_writing()

    operator.run("cairn get current --endpoints https://10.0.0.1:2379")
    for machine in second:
        machine.power_off()
    operator.execute(REPLICAS.block("Recover", "promote").replace(r"\bm1\b", "10.0.0.1"))
    rebuild = PRODUCTION.block("Standbys", "--remove")
    operator.run(rebuild.commands()[0])
    second[0].power_on()
    output = cluster.fail("move the subdirectory `member`", "--dry-run")
    for machine in (*first[1:], second[0]):
        assert re.search(f"{machine.address} has .*move the subdirectory `member`", output), output
        machine.execute(SET_ASIDE)
    operator.execute(rebuild.replace(r"\A.*\n", ""))
    cluster.check(first)


def archives(site: Site) -> None:
    """One member with a DNS name and its own directories, which is upgraded, moved and rolled back."""
    cluster, operator = Fleet(site), site.operator
    first, second, folder = site.add(), site.add(), "--dir 'my cluster'"
    for machine in site.machines:
        machine.run("mkdir /share /disk && mount --bind /srv/backups /share")
    output = operator.run(f"cairn init {first.dns_name} --kubernetes {folder} --backup-url file:///share/cairn")
    cluster.set("ETCD_DATA_DIR='/disk/my data'\nETCD_WAL_DIR=/var/lib/cairn-wal", "my*/cluster.env")
    cluster.apply(f"{folder} --create --package {site.packages}/earlier/cairn-*.tar.gz")
    servers, ca, cert, key = re.findall(r"--etcd-\w+=(?:DIR/)?(\S+)", output)
    flags = f"--endpoints {servers} --cacert {ca} --cert {cert} --key {key}"
    for words in ("put /registry/a kept", "compact 2"):
        operator.run(f"env -i -C 'my cluster/certs' {etcd_program('etcdctl')} {flags} {words}")
    cluster.refuse("needs Cairn's archive", f"{folder} --package cairn_*.deb")
    if "CAIRN_RELEASED_BIN" in os.environ:
        first.run("sed -i '/^Group=/a Environment=OWN=1' /etc/systemd/system/cairn.service")
        cluster.refuse("would replace your edits", f"{folder} --package cairn-*.tar.gz")
        first.run("sed -i /OWN=/d /etc/systemd/system/cairn.service")
        # As if the unit itself had made the directories writable.
        first.run("rm /etc/systemd/system/cairn.service.d/apply.conf")
        assert "UNAVAILABLE" in cluster.apply(f"{folder} --package cairn-*.tar.gz")
    first.run(f"cmp /proc/$(systemctl show -P MainPID cairn)/exe {site.packages}/unpacked/usr/bin/cairn")

    operator.run(f"cairn init {first.dns_name} {second.address} {folder}")
    cluster.apply(f"{folder} --package cairn_*.deb --package cairn-*.tar.gz")
    assert not re.search("CLUSTER_SIZE|RETENTION=8h", first.run(f"cat {SETTINGS}"))
    operator.execute(printed(operator.run(f"cairn init --remove {first.dns_name} {folder}")))
    cluster.apply(f"{folder} --package {site.packages}/earlier/cairn_*.deb")
    second.run(f"dpkg-deb -x {site.packages}/earlier/cairn_*.deb . && cmp usr/bin/cairn /usr/bin/cairn")
    second.power_on()
    second.run(
        "mount --bind /srv/backups /share && systemctl start cairn && ls /disk/my*/member /var/lib/cairn-wal/*.wal"
    )
    assert "kept" in operator.run("cairn get /registry/a")
    operator.run("cairn backup now # repeat until it sees the share")
