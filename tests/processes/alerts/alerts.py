"""Evaluates the alert rules of the manual with promtool: each accident fires exactly its alerts, and a healthy cluster none.

scripts/test/system exec alerts "$(scripts/install/prometheus promtool)"
"""

import json
import pathlib
import re
import subprocess
import sys
import tempfile

from tests.common.suite import ROOT

RULES = ROOT / "docs/reference/alerts.yml"
# A series has a sample in each minute. A case expects the alerts that have fired at any time.
END = 168
ZERO, ONE, GONE, LATER = f"0x{END}", f"1x{END}", "1x9 stale", f"_x10 1x{END}"
CLOCK, COMMITTED = "cairn_server_clock_seconds", "etcd_server_proposals_committed_total"
CONFIGURED, TENANT = "cairn_server_backups_configured", 'cairn_tenant_quota_bytes,tenant="shop"'
CURRENT, REVOKED = 'cairn_replica_current,replica="r1"', "cairn_tls_revoked_certificates"
SETTINGS = "cairn_server_client_settings_checksum"
UP = {"up": ONE, "etcd_server_has_leader": ONE, CLOCK: f"0+60x{END}", COMMITTED: f"0+60000x{END}"}
LEADER = {"etcd_server_is_leader": ONE, "cairn_backup_newest_timestamp_seconds": f"0+60x{END}"}


def restarted(number: int) -> dict[str, str]:
    """One of three members, which are down for nine minutes each, one after the other."""
    series = {"up": f"1x{9 * number} 0x8 {ONE}", 'cairn_problem,name="NoLeader"': f"0x{9 * number + 9} 1 {ZERO}"}
    for other in {0, 1, 2} - {number}:
        series[f'cairn_problem,name="MemberDisconnected",subject="m{other}"'] = f"_x{9 * other + 1} 1x8 stale"
    return series


# The members of a cluster, and the alerts that fire for it.
CASES: dict[str, tuple[list[dict[str, str]], list[str]]] = {
    "healthy, without backups": ([UP | {CONFIGURED: ZERO, TENANT: ONE}] * 3, []),
    "a rolling restart": ([restarted(number) for number in range(3)], []),
    "scrapes at different moments": ([UP, UP | {COMMITTED: f"50000+60000x{END}"}], []),
    "one is down": ([UP, {"up": ZERO}], ["MemberDown"]),
    "all are down": ([{"up": ZERO}] * 3, ["MemberDown", "ClusterDown"]),
    "all pods are gone": ([{"up": GONE}] * 3, ["ClusterDown"]),
    "one is behind": ([UP, UP | {COMMITTED: ZERO}], ["MemberBehind"]),
    "a wrong clock": ([UP, UP | {CLOCK: f"1+60x{END}"}], ["ClocksDiffer"]),
    "a missed setting": ([UP | {SETTINGS: ZERO}, UP | {SETTINGS: ONE}], ["SettingsDiffer"]),
    "a rolling change": ([UP | {SETTINGS: f"0x{9 * number} {ONE}"} for number in range(3)], []),
    "backups": ([LEADER | {CONFIGURED: ONE}], []),
    "a leader without --backup-url": ([{CONFIGURED: ZERO}, {CONFIGURED: ONE}], ["BackupMissing"]),
    "a missed revocation": ([UP | {REVOKED: ZERO}, UP | {REVOKED: ONE}], ["RevocationsDiffer"]),
    "a revocation during an upgrade": ([UP, UP | {REVOKED: ONE}], []),
    "a missed tenant": ([UP, UP | {TENANT: ONE}], ["TenantRulesDiffer"]),
    "a missed quota": ([UP | {TENANT: f"2x{END}"}, UP | {TENANT: ONE}], ["TenantRulesDiffer"]),
    "two sides": ([LEADER, LEADER], ["TwoWritableSides"]),
    "a fenced leader beside its successor": ([LEADER, LEADER | {"cairn_server_fenced": ONE}], []),
    "a replica is behind": ([LEADER | {CURRENT: ZERO}], ["ReplicaBehind"]),
    "a replica at its second source": ([{CURRENT: ONE}, {CURRENT: ZERO}], []),
    "a replica is gone": ([{CURRENT: GONE}], ["ReplicaGone"]),
    "a replica has changed its source": ([{CURRENT: GONE}, {CURRENT: LATER}], []),
    "a replica has become a member": ([{CURRENT: GONE}, {'cairn_server_member,name="r1"': LATER}], []),
}


def tests() -> list[object]:
    """An alert without a case must fire when a member reports the problem of its name."""
    names = set(re.findall(r"- alert: Cairn(\w+)", RULES.read_text()))
    reported = sorted(names - {alert for _, alerts in CASES.values() for alert in alerts})
    cases = CASES | {
        f"all problems are {values}": ([{f'cairn_problem,name="{name}"': values for name in reported}], alerts)
        for values, alerts in ((ONE, reported), (ZERO, []))
    }
    return [test(name, members, alerts, 125 if alerts is reported else 32) for name, (members, alerts) in cases.items()]


def selector(metric: str, *labels: str) -> str:
    name, *own = metric.split(",")
    return f"{name}{{{','.join([*labels, *own])}}}"


def test(name: str, own: list[dict[str, str]], alerts: list[str], minutes: int) -> object:
    # Other jobs in the same Prometheus must neither hide nor cause an alert.
    jobs = {"cairn": own, "etcd": [UP | LEADER], "node": [{"up": ZERO}]}
    series = [
        {"series": selector(metric, f'job="{job}"', f'instance="m{number}"'), "values": values}
        for job, members in jobs.items()
        for number, member in enumerate(members)
        for metric, values in member.items()
    ]
    fired = 'group by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))'
    expected = [{"labels": f'{{alertname="Cairn{alert}"}}', "value": 1} for alert in alerts]
    check = {"expr": fired, "eval_time": f"{minutes}m", "exp_samples": expected}
    return {"name": name, "interval": "1m", "input_series": series, "promql_expr_test": [check]}


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as folder:
        suite = {"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests()}
        pathlib.Path(folder, "tests.yml").write_text(json.dumps(suite))
        sys.exit(subprocess.call([sys.argv[1], "test", "rules", "tests.yml"], cwd=folder))
