"""Follows the production guide from `cairn init` on, and the steps that this command prints."""

import os
import re

from deploying import SETTINGS, SETTINGS_BLOCK, install, link_package, new_machine
from machines import Machine, Site
from pages import PRODUCTION, REPLACE_A_DISK, Block
from shells import TIMEOUTS
from suite import until
from witness import Witness, etcd_program

# Each round has a new handshake, which curl does not retry, and a write. The certificates are the earlier ones.
LOAD = """(
export ETCDCTL_CERT=old/certs/root.crt ETCDCTL_KEY=old/certs/root.key ETCDCTL_ENDPOINTS=https://{host}:2379
for round in $(seq 10000); do
  [ ! -e stop ] || break
  curl -fsS --cacert old/certs/ca.crt --cert $ETCDCTL_CERT --key $ETCDCTL_KEY https://{host}:2379/version
  cairn put load/{host}/$round value && echo load/{host}/$round >> written
done > /dev/null 2>> errors
) & load="$load $!"
""".strip()


def printed(output: str) -> Block:
    """The commands in the output of `cairn init`."""
    return Block("the output of cairn init", "", "".join(re.findall(r"^    (.*\n)", output, re.MULTILINE)))


def assignments(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))


def production(site: Site) -> None:
    operator = site.operator
    link_package(site, operator)
    steps = printed(operator.execute(PRODUCTION.block("Init")))
    machines = [install(site, "apt install"), install(site, "tar -xf"), new_machine(site)]
    for machine in machines:
        machine.execute(PRODUCTION.block("Install", "/srv/backups"))
    blocks = [PRODUCTION.block("Copy"), PRODUCTION.block("Start", "ssh"), PRODUCTION.block("Check", "status")]
    assert steps.text == "".join(block.text for block in blocks), f"init prints other steps:\n{steps.text}"
    for block in blocks:
        operator.execute(block)
    operator.run(f"ln -s cairn-cluster/certs . && ln -s {os.environ['CAIRN_PROMETHEUS']} /usr/local/bin/prometheus")
    operator.execute(PRODUCTION.block("Check", "prometheus"))
    witness = Witness(operator)
    witness.check_cluster(machines, "https")
    check_machines(machines)
    check_access(operator)
    renew_under_load(site, witness)

    steps = printed(operator.execute(PRODUCTION.block("Add a machine")))
    new_machine(site)
    operator.execute(steps)
    witness.check_cluster(site.machines, "https")
    machines[0].run(f"grep ^ETCD_JOIN=.*10.0.0.4 {SETTINGS} && . {operator.home}/cairn-cluster/client.env")
    machines[0].execute(REPLACE_A_DISK)
    witness.check_cluster(site.machines, "https")

    api = "curl -fsS 127.0.0.1:9090/api/v1"
    until("all are scraped", lambda: operator.attempt(f"{api}/query?query=etcd_server_id")[1].count(":2381") == 3)
    assert "CairnCertificateExpires" in operator.run(f"{api}/rules")


def check_machines(machines: list[Machine]) -> None:
    # tests/production runs with these settings.
    by_hand = assignments(SETTINGS_BLOCK.text + PRODUCTION.block("Add TLS", "ETCD_CERT_FILE").text)
    del by_hand["ETCD_CLUSTER_SECRET"]
    for machine in machines:
        assert by_hand.items() <= assignments(machine.run(f"cat {SETTINGS}")).items()
        assert machine.run("find /srv/backups ! -user cairn") == "", "the users' IDs differ"
        assert machine.run("find /etc/cairn -type f -perm /077; find ~ -name '*.key'") == "", "a secret is exposed"
    machines[0].run("cairn backup verify file:///srv/backups")


def check_access(operator: Machine) -> None:
    operator.execute(PRODUCTION.block("Connect"))
    as_shop = f"ETCDCTL_CERT=certs/shop.crt ETCDCTL_KEY=certs/shop.key {etcd_program('etcdctl')}"
    operator.run(f"{as_shop} put /shop/1 value")
    assert "permission denied" in operator.attempt(f"{as_shop} get witness/0")[1]
    for port, login in ((2379, ""), (2380, "--cert certs/shop.crt --key certs/shop.key")):
        assert operator.attempt(f"curl -sSk {login} https://10.0.0.1:{port}/version")[0] != 0, f"{port} is open"


def renew_under_load(site: Site, witness: Witness) -> None:
    operator = site.operator

    def written() -> list[str]:
        return (operator.home / "written").read_text().split()

    def await_writes() -> None:
        count = len(written())
        until("each member accepts writes", lambda: len({key.split("/")[1] for key in written()[count:]}) == 3)

    def states() -> list[str]:
        return [machine.run(f"systemctl show -P MainPID cairn; cat {SETTINGS}") for machine in site.machines]

    operator.run("cp -r cairn-cluster old && touch written")
    for machine in site.machines:
        machine.run(f"echo ETCD_KEEP_HISTORY=1h >> {SETTINGS}")
        operator.run(LOAD.format(host=machine.address))
    before = states()
    await_writes()
    renewal = PRODUCTION.block("Renew")
    operator.execute(renewal)
    await_writes()
    errors = operator.run("touch stop; wait $load; cat errors").splitlines()
    assert all(map(TIMEOUTS.search, errors)), errors
    assert set(written()) <= set(witness.etcdctl("https://10.0.0.1:2379", "get load/ --prefix --keys-only").split())
    assert states() == before, "a member has restarted, or lost a setting"
    for machine in site.machines:
        for name, port in (("server", 2379), ("peer", 2380)):
            old, new = (operator.run(f"cat {top}/{machine.address}/{name}.crt") for top in ("old", "cairn-cluster"))
            shown = operator.attempt(f"openssl s_client -connect {machine.address}:{port} 2> /dev/null")[1]
            assert new != old and new in shown, f"{machine.name} does not present its new {name}.crt"
    assert printed(operator.run("cairn init")).commands()[0] in renewal.commands()


def init_for_kubernetes(site: Site) -> None:
    """Only by the printed steps: one member with a DNS name, which then grows."""
    operator = site.operator
    link_package(site, operator)
    first, second = new_machine(site), new_machine(site)
    output = operator.run(f"cairn init {first.dns_name} --kubernetes --dir 'my cluster'")
    operator.execute(printed(output))
    operator.execute(printed(operator.run(f"cairn init {first.dns_name} {second.address} --dir 'my cluster'")))
    assert operator.run("cairn member list").count("started") == 2
    for machine in site.machines:
        assert not re.search("CLUSTER_SIZE|RETENTION=8h", machine.run(f"cat {SETTINGS}"))
    servers, ca, cert, key = re.findall(r"--etcd-\w+=(?:DIR/)?(\S+)", output)
    flags = f"--endpoints {servers} --cacert {ca} --cert {cert} --key {key}"
    for words in ("put /registry/a b", "compact 2"):
        operator.run(f"env -i -C 'my cluster/certs' {etcd_program('etcdctl')} {flags} {words}")
