"""Measures the CPU time that each command and console screen costs the members of a young and of a year-old cluster.

Both start from copies of the same data. The exit code is 1 if a step fails, or costs an aged member more than twice as much as
the young one, plus 20 ms. It needs Go, and root for a network namespace.
"""

import argparse
import collections
import contextlib
import ctypes
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

from tests.common.suite import NOT_YET, ROOT, eventually, isolate
from tests.kubernetes.production import age
from tests.kubernetes.production.deployment import MEMBERS, MIB, Deployment
from tests.kubernetes.production.tour import Tour

CLIENT = ROOT / "target/aged"
FACTOR, SLACK = 2, 20
# Milliseconds by step and member, of each round.
Costs = dict[str, dict[str, list[float]]]


def cpu_milliseconds(pid: int) -> float:
    """/proc counts only in steps of 10 ms."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return 1000 * time.clock_gettime(clock.value)


def measure(deployment: Deployment, notes: list[age.Note], is_aged: bool, rounds: int) -> tuple[Costs, bool]:
    """Also returns whether all steps have succeeded. A failure ends them, since the member may be stalled."""
    if is_aged:
        age.backdate(deployment, notes)
    deployment.start(MEMBERS, {"keep-history": "9600h", "election-timeout": "5000"})
    # Each member has the same role in both clusters.
    status = json.loads(deployment.command("endpoint", "status", "-wjson"))[0]["Status"]
    leader = max(MEMBERS, key=lambda name: deployment.metrics(name)["etcd_server_is_leader"])
    deployment.command("move-leader", f"{status['header']['member_id']:x}", at=leader)
    deployment.add_tenants(1024 * MIB)
    # The first backup must not count for a step.
    eventually(lambda: deployment.command("backup", "now"))
    tour = Tour(deployment, notes, is_aged)
    pids = {name: deployment.processes[name].child.pid for name in MEMBERS}
    costs: Costs = collections.defaultdict(lambda: collections.defaultdict(list))
    for _ in range(rounds):
        for title, step in tour.everything().items():
            before = {name: cpu_milliseconds(pid) for name, pid in pids.items()}
            try:
                step()
            except NOT_YET as error:
                print(f"FAILED on the {'aged' if is_aged else 'young'} cluster: {title}: {error}")
                return costs, False
            for name, pid in pids.items():
                costs[title][name].append(cpu_milliseconds(pid) - before[name])
    for process in deployment.processes.values():
        process.kill()
    return costs, True


def report(young: Costs, aged: Costs) -> bool:
    """Prints the medians. Returns whether all are within the limit."""
    print(
        "CPU time in ms, young and aged",
        "".join(f"{role:>18}" for role in ("leader", "follower", "follower")),
        sep="\n",
    )
    misses = 0
    for title in aged:
        pairs = [(statistics.median(young[title][name]), statistics.median(aged[title][name])) for name in MEMBERS]
        is_miss = any(old > FACTOR * new + SLACK for new, old in pairs)
        misses += is_miss
        print("".join(f"{new:10.1f}{old:8.1f}" for new, old in pairs), "FAILED" if is_miss else "ok    ", title)
    print(f"{misses} of {len(aged)} steps cost more than {FACTOR} times as much, plus {SLACK} ms")
    return not misses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/release/cairn")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    # The module of the reference etcd has its client.
    subprocess.run(
        [
            "go",
            "build",
            "-trimpath",
            "-buildvcs=false",
            "-o",
            CLIENT,
            *sorted(ROOT.glob("tests/kubernetes/production/*.go")),
        ],
        cwd=ROOT / "scripts/install/etcd-module",
        env=os.environ | {"CGO_ENABLED": "0", "GOFLAGS": "", "GOWORK": "off"},
        check=True,
    )
    isolate()
    with tempfile.TemporaryDirectory(prefix="cairn-aged-") as folder, contextlib.ExitStack() as stack:
        deployment = Deployment(stack, options.binary.resolve(), pathlib.Path(folder))
        notes = age.write_year(deployment, str(CLIENT))
        copy = shutil.copytree(deployment.data, deployment.folder / "copy")
        young, young_works = measure(deployment, notes, False, options.rounds)
        if not young_works:
            sys.exit(1)
        shutil.rmtree(deployment.data)
        copy.rename(deployment.data)
        aged, aged_works = measure(deployment, notes, True, options.rounds)
    sys.exit(0 if report(young, aged) and aged_works else 1)
