"""Lets Prometheus scrape a cluster: every panel of the dashboard has data, and the rules and colours follow a full quota, a
restart and an outage.

  scripts/test/system exec monitoring CAIRN "$(scripts/install/prometheus)"

An alert counts once it is pending. The suite `alerts` tests how long each one waits.
"""

import contextlib
import json
import pathlib
import re
import secrets
import sys
import tempfile
import urllib.parse
from typing import Any

from tests.common.members import Cluster, Member, absolute, fetch, initial_cluster, local_url
from tests.common.suite import ROOT, eventually, expect, free_port, until

REFERENCE = ROOT / "docs/reference"
PANELS = {panel["title"]: panel for panel in json.loads((REFERENCE / "dashboard.json").read_text())["panels"]}
ETCD_QUERIES = ROOT / "tests/etcd/conformance/queries.json"
QUOTA, VALUE = 16 << 20, b"v" * 100_000
# These depend on the machine and its load.
IGNORED = {"DiskSlow", "DiskSpaceLow", "BadLink", "ElectionsRepeat"}
ADDRESS = f"127.0.0.1:{free_port()}"


def ask(path: str) -> Any:
    return json.loads(fetch(f"http://{ADDRESS}", f"/api/v1/{path}"))["data"]


def result(query: str) -> Any:
    query = query.replace("$job", "cairn").replace("$__rate_interval", "5m")
    return ask(f"query?query={urllib.parse.quote(query)}")["result"]


def values(query: str) -> list[float]:
    found = [series["value"][1] for series in result(query)]
    return [float(value) for value in found if value != "NaN"]


def wait_for_data(query: str) -> None:
    until(query, lambda: bool(values(query)))


def wait_for_colour(title: str, colour: str) -> None:
    """Grafana takes the last threshold that the value has reached, and the first one if there is no value."""
    panel = PANELS[title]
    expect(panel["options"]["colorMode"] == "background", f"{title} has a colour")
    first, *steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]

    def shown() -> str:
        found = values(panel["targets"][0]["expr"])
        return str([first, *(step for step in steps if found and found[0] >= step["value"])][-1]["color"])

    until(f"{title} is {colour}", lambda: shown() == colour)


def leader_tile() -> list[str]:
    """In the text mode `name`, Grafana draws the legend of each series, and nothing without a series."""
    (target,) = PANELS["Leader"]["targets"]
    return [target["legendFormat"].replace("{{instance}}", one["metric"]["instance"]) for one in result(target["expr"])]


def check_full_quota(member: Member) -> None:
    """The dashboard and etcd's own alert follow a quota that is filled, and then freed by a fifth."""
    alert = json.loads(ETCD_QUERIES.read_text())["alerts"]["etcdDatabaseQuotaLowSpace critical"].replace("etcd.*", "")
    wait_for_colour("Quota used", "green")
    keys = 0
    with contextlib.suppress(RuntimeError):
        while keys < 2 * QUOTA // len(VALUE):
            member.call("kv/put", key=f"/full/{keys % 5}/{keys}".encode(), value=VALUE)
            keys += 1
    wait_for_colour("Quota used", "red")
    wait_for_data(f"count({alert}) == 3")
    deleted = member.call("kv/deleterange", key=b"/full/0", range_end=b"/full/1")
    member.cairn("compact", deleted["header"]["revision"])
    until("etcd's alert ends", lambda: not values(alert))
    deleted = member.call("kv/deleterange", key=b"/full/", range_end=b"/full0")
    member.cairn("compact", deleted["header"]["revision"])
    wait_for_colour("Quota used", "green")
    member.cairn("alarm", "disarm")


def wait_for_alerts(*names: str) -> None:
    def attempt() -> None:
        active = {alert["labels"]["alertname"].removeprefix("Cairn") for alert in ask("alerts")["alerts"]}
        expect(active - IGNORED == set(names), f"the alerts {sorted(active)} are {names}")

    eventually(attempt)
    errors = [rule for group in ask("rules")["groups"] for rule in group["rules"] if rule["health"] == "err"]
    expect(not errors, f"no rule fails {errors}")


def check(cluster: Cluster, prometheus: str) -> None:
    def run(*words: str) -> None:
        eventually(lambda: members[0].cairn(*words))

    folder = cluster.folder
    (folder / "secret").write_text(secrets.token_hex())
    # Only a server with TLS and a revocation list exports the metrics of certificates. Such a server also shows a digest in
    # place of each tenant's name, so the rules can compare tenants only if all servers have these flags.
    cluster.run(cluster.client, "init", "10.0.0.1", f"--dir={folder}/init")
    names = {"cert": "server.crt", "key": "server.key", "trusted-ca": "ca.crt", "client-crl": "ca.crl"}
    tls = [f"--{flag}-file={folder}/init/10.0.0.1/{name}" for flag, name in names.items()]

    def launch(member: Member, *flags: str) -> Member:
        return member.launch(
            *flags, *tls, f"--listen-client-urls={member.client},{local_url('https')}", f"--quota-backend-bytes={QUOTA}"
        )

    members = cluster.add(3)
    for member in members:
        launch(member, initial_cluster(members), f"--backup-url=file://{folder}/backups")
    run("endpoint", "health")
    replica = launch(Member(cluster, "replica"), f"--replica-of={','.join(member.peer for member in members)}")
    replica.wait_until_ready()
    targets = [{"targets": [member.address for member in cluster.members.values()]}]
    config = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
        "rule_files": [str(REFERENCE / "alerts.yml")],
        "scrape_configs": [{"job_name": "cairn", "static_configs": targets}],
    }
    (folder / "config").write_text(json.dumps(config))
    files = [f"--config.file={folder}/config", f"--storage.tsdb.path={folder}/series"]
    cluster.start("prometheus", absolute(prometheus), *files, f"--web.listen-address={ADDRESS}")
    wait_for_data("sum(up) == 4")
    # With a tenant, a full database would leave an alert for ten minutes.
    check_full_quota(members[0])
    run("tenant", "set", "shop", "--prefix=/shop/", "--quota=1MiB")
    rules = (REFERENCE / "alerts.yml").read_text()
    # A pattern, such as that for old releases, need not match a healthy cluster.
    for selector in set(re.findall(r"\b(?:cairn|etcd)_\w+(?:{[^}~]*})?", rules)):
        wait_for_data(selector)
    for process in members:
        process.restart()
    # A rate needs a scrape between two requests.
    for count in (1, 2):
        run("put", "/shop/key", "value")
        wait_for_data(f'etcd_server_request_duration_seconds_count{{type="Put",success="true"}} >= {count}')
    wait_for_alerts()

    members[2].kill()
    wait_for_alerts("MemberDown", "MemberDisconnected")
    for panel in PANELS.values():
        for target in panel["targets"]:
            wait_for_data(target["expr"])
    wait_for_colour("Leader", "green")
    until("the tile names the leader", lambda: leader_tile() in [[member.address] for member in members[:2]])
    members[1].kill()
    wait_for_alerts("MemberDown", "MemberDisconnected", "NoLeader", "BackupMissing", "ReplicaBehind")
    wait_for_colour("Leader", "red")
    expect(leader_tile() == ["No leader"], "the tile says that there is no leader")
    wait_for_colour("Processes up", "transparent")
    wait_for_colour("Age of the newest backup", "green")
    members[0].kill()
    replica.kill()
    wait_for_alerts("MemberDown", "ClusterDown", "ReplicaGone")
    wait_for_colour("Processes up", "red")


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(pathlib.Path(folder), sys.argv[1], f"--cluster-secret-file={folder}/secret") as cluster,
    ):
        check(cluster, sys.argv[2])
