"""Runs imitated Kubernetes control planes as tenants of three members, which are set up as in docs/by-hand.md.

After a calm phase, one tenant updates an object of 200 kB in a loop. Then the members restart in turn, beside that loop. The run
fails if another tenant gets an error, or if their p99 more than doubles. It needs Go, and root for a network namespace.
"""

import argparse
import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from typing import Any

from tests.common.suite import ROOT, isolate
from tests.kubernetes.production.deployment import MEMBERS, MIB, Deployment, endpoint

CLIENTS = ROOT / "target/control-planes"
# The database has twice the sum of the tenants' quotas.
QUOTA = 3 * MIB


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/release/cairn")
    parser.add_argument("--planes", type=int, default=100)
    parser.add_argument("--seconds", type=int, default=90, help="of each phase, and between two compactions")
    parser.add_argument("--loop-rate", type=int, default=50, help="the most updates per second of the loop")
    parser.add_argument("--write-rate", default="0", help="of each tenant, such as 200KiB")
    options = parser.parse_args()
    # The module of the reference etcd has its client.
    subprocess.run(
        [
            "go",
            "build",
            "-trimpath",
            "-buildvcs=false",
            "-o",
            CLIENTS,
            ROOT / "tests/processes/benches/control-planes.go",
        ],
        cwd=ROOT / "scripts/install/etcd-module",
        env=os.environ | {"CGO_ENABLED": "0", "GOFLAGS": "", "GOWORK": "off"},
        check=True,
    )
    isolate()
    with tempfile.TemporaryDirectory(prefix="cairn-planes-") as folder, contextlib.ExitStack() as stack:
        deployment = Deployment(stack, options.binary.resolve(), pathlib.Path(folder))
        set_up(deployment, options)
        phases = measure(deployment, options)
    sys.exit(0 if report(phases) else 1)


def set_up(deployment: Deployment, options: argparse.Namespace) -> None:
    capacity = 2 * options.planes * QUOTA
    deployment.start(MEMBERS, {"quota-backend-bytes": str(capacity), "keep-history": "1h", "memory-limit": "1GiB"})
    for command in ("user add root --no-password", "user grant-role root root", "auth enable"):
        deployment.command("ctl", *command.split())
    for name in (f"cp{number}" for number in range(options.planes)):
        deployment.cairn("cert", "client", name)
        limits = [f"--quota={QUOTA}", f"--write-rate={options.write_rate}"]
        deployment.command("tenant", "set", name, f"--prefix=/{name}/", f"--user={name}", *limits)


def measure(deployment: Deployment, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the figures of control-planes.go for each phase, with the peak memory of a member."""
    line = [str(CLIENTS), f"--certs={deployment.certs}", f"--planes={options.planes}"]
    line += [f"--compaction={options.seconds}s", f"--loop-rate={options.loop_rate}", *map(endpoint, MEMBERS)]
    clients = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    deployment.stack.callback(clients.kill)
    members = deployment.processes.values()

    def figures_after(seconds: float, command: str = "") -> Any:
        time.sleep(seconds)
        print(command, file=clients.stdin, flush=True)
        if not clients.stdout or not (text := clients.stdout.readline()):
            raise RuntimeError("the clients have exited")
        return json.loads(text) | {"memory": max(member.peak_bytes() for member in members)}

    # The start of the clients and a warm-up do not count.
    figures_after(0)
    figures_after(options.seconds / 6)
    phases = {"Calm": figures_after(options.seconds, "loop")}
    phases["Update loop"] = figures_after(options.seconds)
    for member in members:
        member.restart()
        time.sleep(options.seconds / len(members))
    phases["Update loop and rolling restart"] = figures_after(0)
    return phases


def report(phases: dict[str, Any]) -> bool:
    """Prints a Markdown table. Returns whether the targets are met."""
    p99 = {name: phase["seconds"][len(phase["seconds"]) * 99 // 100] for name, phase in phases.items()}
    print("| Phase | Requests of the others | Errors | p99 | ÷ calm | Loop: accepted, refused | Peak memory |")
    print("|---|---|---|---|---|---|---|")
    for name, phase in phases.items():
        others = f"{len(phase['seconds']):,} | {sum(phase['errors'].values())}"
        latency = f"{p99[name] * 1e3:.1f} ms | {p99[name] / p99['Calm']:.2f}"
        loop = f"{phase['accepted']}, {phase['refused']}"
        print(f"| {name} | {others} | {latency} | {loop} | {phase['memory'] // MIB} MiB |")
    errors = {name: phase["errors"] for name, phase in phases.items() if phase["errors"]}
    for name, counts in errors.items():
        print(f"{name}: {counts}", file=sys.stderr)
    return not errors and bool(max(p99.values()) <= 2 * p99["Calm"])
