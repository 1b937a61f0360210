"""Runs honest workloads against Cairn and etcd, with etcd's Go client, Python's grpcio and etcd3gw. Fails if Cairn loses an
event, returns a wrong result, or returns an error that etcd does not return.

  scripts/test/system exec day                                   a sample; etcd runs only where Cairn has returned an error
  scripts/test/system exec day --pairs                           every pair of values of two dimensions, always against both
  scripts/test/system exec day --proxies DIRECTORY               large puts through Caddy, HAProxy and nginx
  scripts/test/system exec day bursts,go,gzip,proxy,slow,256MiB  one case

etcd has no replicas and no memory limit, so its clients then connect to members with default flags. The proxy for JSON is the
gateway. An error counts if it recurs in a second run, since a stalled machine causes timeouts in any server. Each run also
prints the CPU time and the peak memory of its servers, which decide nothing.
"""

import argparse
import contextlib
import itertools
import pathlib
import random
import subprocess
import tempfile
import time
from typing import NamedTuple

from tests.common.members import Cluster
from tests.common.suite import HUNG, finish
from tests.etcd.day import libraries, routes
from tests.etcd.day.routes import REVERSE_PROXIES
from tests.etcd.day.workloads import WORKLOADS, Client, Day

DIMENSIONS = {
    "workload": [name for name in WORKLOADS if name != "uploads"],
    "library": ["go", "grpcio", "etcd3gw"],
    "encoding": ["plain", "gzip", "tls", "json"],
    "route": ["direct", "proxy", "replica"],
    "link": ["loopback", "slow"],
    "limit": ["default", "256MiB"],
}
# 10 Mbit/s.
SLOW_BYTES_PER_SECOND = 1_250_000
SAMPLE = [
    "bursts,go,plain,direct,loopback,default",
    "bursts,go,gzip,proxy,loopback,256MiB",
    "bursts,grpcio,tls,direct,slow,256MiB",
    "lists,go,plain,replica,loopback,256MiB",
    "watches,go,plain,proxy,loopback,256MiB",
    "watches,etcd3gw,json,direct,loopback,default",
    "lock,grpcio,gzip,proxy,loopback,256MiB",
    "restart,go,plain,direct,slow,default",
]


class Case(NamedTuple):
    workload: str
    library: str
    encoding: str
    route: str
    link: str
    limit: str


class Outcome(NamedTuple):
    errors: dict[str, int]
    wrong: list[str]
    usage: str


CASES = {
    ",".join(case): case
    for case in itertools.starmap(Case, itertools.product(*DIMENSIONS.values()))
    if (case.library == "etcd3gw") == (case.encoding == "json")
}
# The limit is that in a container of 512 MiB.
PROXY_CASES = [f"uploads,{one},plain,{proxy},loopback,460MiB" for proxy in REVERSE_PROXIES for one in ("go", "grpcio")]


def all_pairs(seed: int) -> list[str]:
    """Few cases in which every possible pair of values occurs. Each seed gives others."""
    names = random.Random(seed).sample(list(CASES), len(CASES))
    uncovered = {name: set(itertools.combinations(CASES[name], 2)) for name in names}
    chosen = []
    while covered := uncovered[best := max(uncovered, key=lambda name: len(uncovered[name]))]:
        chosen.append(best)
        uncovered = {name: pairs - covered for name, pairs in uncovered.items()}
    return sorted(chosen)


def run(case: Case, is_cairn: bool, options: argparse.Namespace) -> Outcome:
    """Runs a case against new servers."""
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cairn-day-")))
        tls, flags = [], []
        if case.encoding == "tls":
            generate = [options.binary, "cert", "server", "localhost", "127.0.0.1", f"--dir={directory}"]
            subprocess.run(generate, capture_output=True, check=True)
            tls = [f"--cert-file={directory}/server.crt", f"--key-file={directory}/server.key"]
        if is_cairn and case.limit != "default":
            flags.append(f"--memory-limit={case.limit}")
        if has_replica := is_cairn and case.route == "replica":
            (directory / "secret").write_text("the-secret-of-an-ordinary-day")
            flags.append(f"--cluster-secret-file={directory}/secret")
        binary = options.binary if is_cairn else options.etcd
        cluster = stack.enter_context(Cluster(directory, binary, *tls, *routes.UNHURRIED, *flags))
        count = 3 if case.workload == "restart" else 1
        members = cluster.found([routes.add(cluster, f"m{at}", bool(tls)) for at in range(count)])
        endpoints = [member.address for member in members]
        if has_replica:
            replica, sources = routes.add(cluster, "replica", bool(tls)), ",".join(member.peer for member in members)
            replica.launch(f"--replica-of={sources}", f"--replica-max-lag={HUNG}s").wait_until_ready()
            endpoints = [replica.address]
        if case.route == "proxy":
            endpoints = [
                routes.start_proxy(cluster, "gateway" if case.encoding == "json" else "grpc-proxy", members, tls)
            ]
        if case.route in REVERSE_PROXIES:
            endpoints = [routes.start_reverse_proxy(cluster, options.proxies.resolve() / case.route, members[0])]
        if case.link == "slow":
            endpoints = list(routes.slow_down(cluster, endpoints, SLOW_BYTES_PER_SECOND))
        clients = [connect(case, endpoints, directory / "ca.crt", options) for _ in range(5)]
        for client in clients:
            stack.callback(client.close)
        restarts = [member.restart for member in members]
        day = Day(clients, restarts, case.link == "slow", options.seed, options.patience)
        day.attempt(lambda: WORKLOADS[case.workload](day))
        # Calls that still wait fail once the clients are closed, which is not the server's fault.
        return Outcome(dict(day.errors), list(day.wrong), cluster.usage())


def connect(case: Case, endpoints: list[str], ca: pathlib.Path, options: argparse.Namespace) -> Client:
    block = random.Random(options.seed).randbytes(512).hex()
    if case.library == "go":
        return libraries.Go(options.go, endpoints, case.encoding, ca, block)
    if case.library == "grpcio":
        return libraries.Grpcio(endpoints, case.encoding, ca, block)
    return libraries.Etcd3gw(endpoints, block)


def faults(case: Case, options: argparse.Namespace) -> list[str]:
    def logged(name: str) -> Outcome:
        began, outcome = time.monotonic(), run(case, name == "cairn", options)
        figures = f"  {name:5} {time.monotonic() - began:5.1f} s, {outcome.usage}"
        print(figures, *outcome.wrong[:3], outcome.errors or "", flush=True)
        return outcome

    cairn = logged("cairn")
    excused = logged("etcd").errors if cairn.errors or options.pairs else {}
    if cairn.wrong or cairn.errors.keys() <= excused.keys():
        return cairn.wrong[:3]
    again = logged("cairn")
    return again.wrong[:3] + sorted((cairn.errors.keys() & again.errors.keys()) - excused.keys())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    values = "; ".join(f"{name}: {' '.join(values)}" for name, values in DIMENSIONS.items())
    parser.add_argument("cases", nargs="*", metavar="CASE", help=values)
    parser.add_argument("--pairs", action="store_true", help="run all pairs instead of the sample")
    parser.add_argument("--proxies", type=pathlib.Path, help="the directory that scripts/install/proxies prints")
    parser.add_argument("--seed", type=int, default=1, help="chooses sizes, orders and pairs [default: 1]")
    parser.add_argument(
        "--patience", type=float, default=120, help="seconds without progress until a run ends [default: 120]"
    )
    parser.add_argument("--binary", required=True, help="Cairn [default: CAIRN_BIN, or the release build]")
    parser.add_argument("--etcd", required=True, help="etcd [default: that of scripts/install/etcd]")
    parser.add_argument("--go", required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    sample, flag = (PROXY_CASES, f" --proxies {options.proxies}") if options.proxies else (SAMPLE, "")
    if unknown := set(options.cases) - {*CASES, *sample}:
        parser.error(f"no such case: {' '.join(sorted(unknown))}")
    failed = False
    for name in options.cases or (all_pairs(options.seed) if options.pairs else sample):
        print(name, flush=True)
        for fault in faults(Case(*name.split(",")), options):
            failed = True
            print(f"FAILED: scripts/test/system exec day{flag} --seed {options.seed} {name}: {fault}", flush=True)
    finish(failed)
