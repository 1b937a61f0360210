"""Follows the guide that takes access away, while another client writes."""

import contextlib
import json
import os
import re
from collections.abc import Iterator

from deploying import SETTINGS, link_package, new_machine
from five_steps import printed
from machines import Machine, Site, in_background
from pages import PRODUCTION, REVOKE, Block
from suite import until
from witness import Witness, endpoints, etcd_program

# Each write has new connections, with the files that the application has by then.
LOAD = """(
export ETCDCTL_ENDPOINTS=https://10.0.0.1:2379,https://10.0.0.2:2379
for round in $(seq 100000); do
  [ ! -e stop ] || break
  own=$(readlink application)
  ETCDCTL_CACERT=$own/ca.crt ETCDCTL_CERT=$own/load.crt ETCDCTL_KEY=$own/load.key cairn put load/$round value &&
    echo load/$round >> written
  sleep 0.05
done > /dev/null 2>> errors
) & load=$!"""

WEBSOCKET = (
    r"GET /v3/watch HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nAuthorization: {token}\r\n"
    r"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
HTTP2 = r"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
READY = "curl -sS --fail-with-body 127.0.0.1:2381/readyz"
MEMBER, PROXY = "10.0.0.1:2379", "127.0.0.1:23790"


class Cluster:
    """Three members after the steps of `cairn init`, and an application that writes."""

    def __init__(self, site: Site, released: str | None = None, has_lists: bool = True) -> None:
        operator = self.operator = site.operator
        link_package(site, operator)
        self.members = [new_machine(site) for _ in range(3)]
        steps = printed(operator.run(f"{released or 'cairn'} init 10.0.0.1 10.0.0.2 10.0.0.3"))
        for machine in self.members[1:] if released else []:
            machine.run(f"cp --remove-destination {released} /usr/bin/cairn")
        if not has_lists:
            operator.run("(cd cairn-cluster; rm -f */*.crl certs/issued.json; sed -i /CRL_FILE/d *.env */*.env)")
        operator.execute(steps)
        operator.run("ln -s cairn-cluster/certs . && touch written")
        operator.execute(PRODUCTION.block("Connect"))
        for user in ("ann", "load"):
            operator.run(f"cairn cert client {user}")
            operator.run(f"cairn user add {user} --no-password")
            operator.run(f"cairn user grant-role {user} root")
        self.hand_out()
        operator.run(LOAD)
        operator.execute(REVOKE.block("Before you begin"))

    def copy_folder(self) -> str:
        return self.operator.run("to=$(mktemp -dp .) && cp -r cairn-cluster/* $to && echo $to").strip()

    def hand_out(self) -> None:
        self.operator.run(f"ln -s {self.copy_folder()}/certs next && mv -T next application")

    def await_writes(self) -> list[str]:
        written = self.operator.home / "written"
        count = len(written.read_text().split())
        until("the application writes", lambda: len(written.read_text().split()) > count + 1)
        return written.read_text().split()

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
        written = self.await_writes()
        errors = self.operator.run("touch stop; wait $load; cat errors")
        # A restart or an election can fail a write, but TLS must not.
        assert not re.search("certificate|alert|x509|permission", errors), errors
        witness = Witness(self.operator)
        witness.check_cluster(self.members, "https")
        for endpoint in endpoints(self.members, "https"):
            assert set(written) <= set(witness.etcdctl(endpoint, "get load/ --prefix --keys-only").split())
        print(f"{len(written)} writes are kept, and {errors.count('Error:')} have failed", flush=True)


def revoke(site: Site) -> None:
    cluster, operator = Cluster(site), site.operator
    lose_a_key(cluster)
    with cluster.excluding("certs/ann", "certs/root"):
        operator.run("cairn cert revoke ann && hosts='10.0.0.1 10.0.0.2' copy '*.crl'")
        until("a missed member is reported", lambda: "It rejects only" in operator.run("cairn status"))
        operator.execute(REVOKE.block("An administrator"))
    assert "It rejects only" not in operator.run("cairn status")
    lose_the_leader(site, cluster)
    with cluster.excluding("certs/root", "certs/load", "10.0.0.1/server") as old:
        for part in ("unused", ".key", "restart"):
            operator.execute(REVOKE.block("Replace the CAs", part))
            cluster.await_writes()
            cluster.hand_out()
            cluster.await_writes()
    for folder in (old, "cairn-cluster"):
        assert cluster.admits(f"{folder}/10.0.0.1/peer", "10.0.0.2:2380", cluster.members[0]) == (folder != old)
    assert not cluster.admits("certs/ann", MEMBER)
    operator.execute(REVOKE.block("Replace the secrets"))
    for machine in cluster.members:
        assert machine.run(f". {SETTINGS}; echo $ETCD_CLUSTER_SECRET") == operator.run("echo $new")
    cluster.finish()


def lose_a_key(cluster: Cluster) -> None:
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
        operator.execute(REVOKE.block("A key is lost"))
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


def lose_the_leader(site: Site, cluster: Cluster) -> None:
    """It goes on running, and never gets the lists."""
    operator, lost = cluster.operator, cluster.members.pop()
    operator.run("cairn move-leader $(cairn member list | awk -F ', ' '/10.0.0.3/ {print $1}') # repeat until it leads")
    with cluster.excluding("10.0.0.3/server"):
        # The lists alone must cut it off, before it is removed.
        operator.execute(printed(operator.run("cairn cert revoke 10.0.0.3")))
    until("it has no leader", lambda: "\netcd_server_has_leader 0" in lost.run("curl -s 127.0.0.1:2381/metrics"))
    later = cluster.await_writes()[-1]
    assert operator.run(f"ETCDCTL_ENDPOINTS=https://10.0.0.3:2379 cairn get {later} --consistency s") == ""
    operator.execute(REVOKE.block("A machine is lost", "revoke"))
    check_with_openssl(operator, "peer-ca", "cairn-cluster/10.0.0.1/peer", "cairn-cluster/10.0.0.3/peer")
    steps = printed(operator.execute(REVOKE.block("A machine is lost", "init")))
    cluster.members.append(new_machine(site))
    operator.execute(steps)


def gain_lists(site: Site) -> None:
    """With CAIRN_RELEASED_BIN, that release has written the folder, and two members go on running it."""
    cluster, operator = Cluster(site, os.environ.get("CAIRN_RELEASED_BIN"), has_lists=False), site.operator
    standby = new_machine(site)
    for kind in ("server", "peer"):
        operator.run(f"cairn cert {kind} {standby.address} --dir cairn-cluster/certs --days 730 --force")
    start_standby(operator, standby, "{*ca.crt,server.*,peer.*}")
    with cluster.excluding("certs/ann"):
        output = operator.run("cairn cert revoke ann")
        assert "Only a new CA" in output
        operator.execute(printed(operator.execute(printed(output))))
    operator.execute(REVOKE.block("A folder of"))
    standby.run(f"{READY} # repeat until it is current")
    start_standby(operator, standby, "*.crl")
    assert [cluster.admits(f"certs/{user}", f"{standby.address}:2379") for user in ("shop", "ann")] == [True, False]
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


def start_without_list(cluster: Cluster, path: str, flag: str) -> None:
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
