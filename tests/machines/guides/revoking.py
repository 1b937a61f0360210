"""Follows the guide that takes access away, while another client writes."""

import contextlib
import json
import os
import re
from collections.abc import Iterator

from tests.common.suite import until
from tests.machines.guides import applying
from tests.machines.guides.applying import printed
from tests.machines.guides.deploying import SETTINGS, install
from tests.machines.guides.machines import Machine, Site, in_background
from tests.machines.guides.pages import BY_HAND, PRODUCTION, Block
from tests.machines.guides.witness import etcd_program

WEBSOCKET = (
    r"GET /v3/watch HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nAuthorization: {token}\r\n"
    r"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
HTTP2 = r"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
READY = "curl -sS --fail-with-body 127.0.0.1:2381/readyz"
MEMBER, PROXY = "10.0.0.1:2379", "127.0.0.1:23790"


class Fleet(applying.Fleet):
    def admit_users(self, members: list[Machine]) -> None:
        self.members = members
        self.operator.execute(PRODUCTION.block("Connect"))
        self.add_administrator("ann")
        assert "shop" in self.operator.run("cairn cert list")

    def admits(self, pair: str, address: str, machine: Machine | None = None) -> bool:
        path = self.operator.home / pair
        line = f"curl -sk --cert {path}.crt --key {path}.key https://{address}/version"
        return (machine or self.operator).attempt(line)[0] == 0

    @contextlib.contextmanager
    def excluding(self, *names: str) -> Iterator[str]:
        """These pairs of the folder work at all members before the block, and at none after it."""
        old = self.copy_folder()

        def results() -> set[bool]:
            return {self.admits(f"{old}/{name}", f"{one.address}:2379") for name in names for one in self.members}

        assert results() == {True}
        yield old
        assert results() == {False}
        self.await_writes()

    def hold(self, name: str, address: str, request: str) -> None:
        """Opens a connection as `shop`. The file `NAME.closed` appears when the server closes it."""
        client = f"openssl s_client -quiet -connect {address} -cert certs/shop.crt -key certs/shop.key"
        self.operator.run(f"touch {name}; (printf '{request}' | {client} > {name}; touch {name}.closed) 2> /dev/null &")
        until(f"{name} is served", (self.operator.home / name).read_bytes)

    def finish(self) -> None:
        self.stop_writing()
        errors = self.operator.run("cat errors")
        # A restart or an election can fail a write, but TLS must not.
        assert not re.search("certificate|alert|x509|permission", errors), errors
        self.check(self.members)


def revoke(site: Site) -> None:
    cluster, operator = Fleet(site), site.operator
    # `apply` continues what was begun by hand.
    members = [install(site, how) for how in ("apt install", "apt install", "tar -xf")]
    operator.run("cairn init 10.0.0.1 10.0.0.2 10.0.0.3")
    for block in BY_HAND.below("Without"):
        operator.execute(block)
    cluster.admit_users(members)
    cluster.start_writing()
    lose_a_key(cluster)
    with cluster.excluding("certs/ann", "certs/root"):
        operator.run("cairn cert revoke ann")
        cluster.members[2].run("systemctl stop ssh")
        cluster.fail("10.0.0.3 is skipped")
        cluster.members[2].run("systemctl start ssh")
        until("a missed member is reported", lambda: "It rejects only" in operator.run("cairn status"))
        operator.run("cairn cert revoke root")
        cluster.apply()
        operator.run("cairn user delete ann")
    assert "It rejects only" not in operator.run("cairn status")
    lose_the_leader(site, cluster)
    with cluster.excluding("certs/root", "certs/load", "10.0.0.1/server") as old:
        for part in ("unused", ".key", "rm -r"):
            operator.execute(PRODUCTION.block("Install new CAs", part))
            cluster.await_writes()
            cluster.hand_out()
            cluster.await_writes()
    for folder in (old, "cairn-cluster"):
        assert cluster.admits(f"{folder}/10.0.0.1/peer", "10.0.0.2:2380", cluster.members[0]) == (folder != old)
    assert not cluster.admits("certs/ann", MEMBER)
    operator.execute(PRODUCTION.block("Install a new secret"))
    for machine in cluster.members:
        assert machine.run(f". {SETTINGS}; echo $ETCD_CLUSTER_SECRET") == operator.run("echo $new")
    cluster.finish()


def lose_a_key(cluster: Fleet) -> None:
    operator, own = cluster.operator, "cairn-cluster/10.0.0.1"
    tls = f"--cert-file {own}/server.crt --key-file {own}/server.key --trusted-ca-file {own}/ca.crt"
    tls += f" --client-crl-file {own}/ca.crl"
    to_members = f"--endpoints https://{MEMBER} --cacert {own}/ca.crt --cert {own}/server.crt --key {own}/server.key"
    urls = "--listen-client-urls https://127.0.0.1:2379 --advertise-client-urls https://127.0.0.1:2379"
    operator.run(f"cairn grpc-proxy start --listen-addr {PROXY} {tls} {to_members} &> proxy.log & proxy=$!")
    operator.run(f"{etcd_program('etcd')} {tls} {urls} &> etcd.log & etcd=$!")
    others = (PROXY, "127.0.0.1:2379")
    until("the proxy and etcd serve", lambda: all(cluster.admits("certs/shop", address) for address in others))
    operator.run("cairn user add web:secret")
    login = f"curl -fsk --cert {own}/server.crt --key {own}/server.key https://{MEMBER}/v3/auth/authenticate"
    token = json.loads(operator.run(login + """ -d '{"name": "web", "password": "secret"}'"""))["token"]
    held = {
        "websocket": (MEMBER, WEBSOCKET.format(token=token)),
        "json": (MEMBER, r"GET /version HTTP/1.1\r\nHost: a\r\n\r\n"),
        "grpc": (MEMBER, HTTP2),
        "proxy": (PROXY, HTTP2),
    }
    for name, (address, request) in held.items():
        cluster.hold(name, address, request)
    assert " 101 " in operator.run("cat websocket")
    with cluster.excluding("certs/shop") as old:
        operator.run("cairn init")
        assert not list(operator.home.glob("*.closed"))
        operator.execute(PRODUCTION.block("Revoke a user"))
    until("its connections close", lambda: len(list(operator.home.glob("*.closed"))) == len(held))
    closed = "closed a connection whose certificate was revoked"
    until("each is logged", lambda: (cluster.members[0].journal() + operator.run("cat proxy.log")).count(closed) == 4)
    for address in others:
        assert cluster.admits("certs/shop", address) and not cluster.admits(f"{old}/certs/shop", address), address
    operator.run("kill $proxy $etcd")
    operator.run("ETCDCTL_CERT=certs/shop.crt ETCDCTL_KEY=certs/shop.key cairn put /shop/1 value")
    check_with_openssl(operator, "ca", "certs/shop", f"{old}/certs/shop")


def check_with_openssl(operator: Machine, ca: str, valid: str, revoked: str) -> None:
    assert "9999 GMT" in operator.run(f"openssl crl -inform DER -in certs/{ca}.crl -nextupdate | tee list")
    verify = f"openssl verify -crl_check -CAfile certs/{ca}.crt -CRLfile list"
    operator.run(f"{verify} {valid}.crt")
    assert "certificate revoked" in operator.attempt(f"{verify} {revoked}.crt")[1]


def lose_the_leader(site: Site, cluster: Fleet) -> None:
    """It goes on running, and never gets the lists."""
    operator, lost = cluster.operator, cluster.members.pop()
    cluster.lead(lost)
    # As the guide says. Otherwise it would still get its share of the writes, and a run of those would look like a pause.
    operator.run(f"sed -i /{lost.address}:/d endpoints")
    other = cluster.copy_folder()
    operator.run(f"cairn cert revoke 10.0.0.2 --dir {other} && cairn cert revoke 10.0.0.3 --dir {other}")
    cluster.refuse("would cost the quorum", f"--dir {other}")
    with cluster.excluding("10.0.0.3/server"):
        # The lists alone must cut it off, before it is removed.
        operator.execute(printed(operator.run("cairn cert revoke 10.0.0.3")))
    until("it has no leader", lambda: "\netcd_server_has_leader 0" in lost.run("curl -s 127.0.0.1:2381/metrics"))
    later = cluster.await_writes()[-1]
    assert operator.run(f"ETCDCTL_ENDPOINTS=https://10.0.0.3:2379 cairn get {later} --consistency s") == ""
    cluster.members.append(site.add())
    operator.execute(PRODUCTION.block("Revoke a machine"))
    operator.run(". cairn-cluster/client.env")
    lost.power_off()
    check_with_openssl(operator, "peer-ca", "cairn-cluster/10.0.0.1/peer", "cairn-cluster/10.0.0.3/peer")


def adopt(site: Site) -> None:
    """A cluster with a standby, set up by hand. With CAIRN_RELEASED_BIN, that release writes the folder and runs it."""
    cluster, operator, released = Fleet(site), site.operator, os.environ.get("CAIRN_RELEASED_BIN")
    members = [install(site, "apt install", "earlier") for _ in range(3)]
    members[0].run("install -d -o cairn -g cairn -m 0700 /srv/backups")
    operator.run(f"{released or 'cairn'} init 10.0.0.1 10.0.0.2 10.0.0.3 --backup-url file:///srv/backups")
    # The folder is reduced to what 0.5.0 wrote.
    operator.run("(cd cairn-cluster; rm -f */*.crl {.,certs}/*.json; sed -i /CRL_FILE/d *.env */*.env)")
    for block in BY_HAND.below("Without"):
        operator.execute(block)
    cluster.admit_users(members)
    cluster.start_writing()
    standby = install(site, "apt install", "earlier")
    for kind in ("server", "peer"):
        operator.run(f"cairn cert {kind} {standby.address} --dir cairn-cluster/certs --days 730 --force")
    start_standby(operator, standby, "{*ca.crt,server.*,peer.*}")
    operator.run(f"cairn init --standby {standby.address}")
    with cluster.excluding("certs/ann"):
        assert "Only a new CA" in operator.run("cairn cert revoke ann")
        cluster.apply(f"--overwrite {standby.address}")
    assert [cluster.admits(f"certs/{user}", f"{standby.address}:2379") for user in ("shop", "ann")] == [True, False]
    operator.execute(PRODUCTION.block("Upgrade"))
    for machine in site.machines:
        machine.run(f"cmp /proc/$(systemctl show -P MainPID cairn)/exe {site.packages}/unpacked/usr/bin/cairn")
    if released:
        operator.run("cairn snapshot status cairn-cluster/before-upgrade-*.db")
    with cluster.excluding("certs/server"):
        operator.execute(printed(operator.run(f"cairn cert revoke {standby.address}")))
    until("the standby is cut off", lambda: standby.attempt(READY)[0] != 0)
    cluster.finish()
    for name, flag in (("ca", "--client-crl-file"), ("peer-ca", "--peer-crl-file")):
        start_without_list(cluster, f"/etc/cairn/{name}.crl", flag)


def start_standby(operator: Machine, standby: Machine, files: str) -> None:
    """With the settings of the first member."""
    folder = operator.home / "cairn-cluster"
    edits = f"s,^ETCD_JOIN=.*,ETCD_REPLICA_OF=https://10.0.0.2:2380,; s/10.0.0.1/{standby.address}/"
    standby.run(f"sed '{edits}' {folder}/10.0.0.1/cairn.env > {SETTINGS}")
    standby.run(f"install -o cairn {folder}/certs/{files} /etc/cairn/ && systemctl restart cairn")
    standby.run(f"{READY} # repeat until it is current")


def start_without_list(cluster: Fleet, path: str, flag: str) -> None:
    first = cluster.members[0]
    first.run(f"mv {path} /etc/cairn/good && echo 1234 > {path}")
    restart = in_background(
        cluster.operator, Block("a rollout", "", f"ssh {first.address} sudo systemctl restart cairn")
    )
    reason = f"cannot read {flag}: {path}: x509: malformed crl"
    until("it reports the list", lambda: reason in first.journal() and reason in first.attempt(READY)[1])
    assert first.attempt(READY)[0] != 0 and not restart.done(), "the rollout goes on"
    first.run(f"mv /etc/cairn/good {path}")
    restart.result()
    first.run(f"{READY} # repeat until it is ready")
