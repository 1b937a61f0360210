"""Compares what clients with three endpoints experience on etcd and on Cairn, while one member is in a bad state.

  scripts/test/system exec sick-member                     all states; prints a table
  scripts/test/system exec sick-member cut-off frozen      some states
  scripts/test/system exec sick-member --kubernetes DIR    a real kube-apiserver instead. scripts/install/kubernetes prints DIR

It fails if a cell has a wrong result on Cairn, or is worse than on etcd in each of three rounds. Only the states with such a cell are
repeated. benches/README.md has the method. It needs root, and strace for the stalled disks.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import dataclasses
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence

from tests.common.suite import HUNG, THIS_COMMAND, finish, isolate
from tests.etcd.sick_member import main_job
from tests.etcd.sick_member.experience import Counts, Errors, experience
from tests.etcd.sick_member.scene import Scene
from tests.etcd.sick_member.states import STATES

# These outcomes are worse than an error. A stale read is not, since its client has asked for a serializable one.
GRAVE = ("silent", "lost")
OUTCOMES = ("failed", "stale", *GRAVE)
# The name of the run with kube-apiserver.
MAIN_JOB = "kubernetes"


@dataclasses.dataclass
class Run:
    """One server in one state. `problem` says why the run has no result."""

    counts: Counts = dataclasses.field(default_factory=dict)
    errors: Errors = dataclasses.field(default_factory=dict)
    problem: str = ""

    def total(self, outcome: str) -> int:
        return sum(cell.get(outcome, 0) for cell in self.counts.values())

    def describe(self, cell: str) -> str:
        counts = dict(self.counts.get(cell, {}))
        tried = counts.pop("tried", 0)
        found = ", ".join(f"{count} {outcome}" for outcome, count in counts.items()) or "no failure"
        return f"{found} of {tried}" + (f" ({self.errors[cell][:100]})" if self.errors.get(cell) else "")


def is_worse(own: Mapping[str, int], other: Mapping[str, int]) -> bool:
    """Whether a cell has more bad outcomes, or more of a grave kind."""
    groups = [OUTCOMES, *([outcome] for outcome in GRAVE)]
    return any(sum(own.get(one, 0) - other.get(one, 0) for one in group) > 0 for group in groups)


def worse_cells(state: str, own: Run, other: Run) -> set[str]:
    pairs = {cell: (counts, other.counts.get(cell, {})) for cell, counts in own.counts.items()}
    if state == MAIN_JOB:
        return {cell for cell, pair in pairs.items() if main_job.is_worse(cell, *pair)}
    return {cell for cell, pair in pairs.items() if is_worse(*pair)}


def in_etcd(state: str) -> str:
    return state if state == MAIN_JOB else STATES[state].in_etcd or state


def run_here(system: str, state: str, folder: pathlib.Path, options: argparse.Namespace) -> None:
    """Prints the result of one run, which has a session and a network namespace of its own."""
    isolate()
    # A run mostly waits, and other work must not make its calls miss their deadlines. Linux may share the CPU by session first.
    with contextlib.suppress(OSError):
        os.nice(-10)
        pathlib.Path("/proc/self/autogroup").write_text("-10")

    def give_up(*_: object) -> None:
        raise TimeoutError("the run does not end")

    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(3 * HUNG)
    is_cairn = system == "cairn"
    with Scene(folder, options.binary if is_cairn else options.etcd, is_cairn) as scene:
        if state == MAIN_JOB:
            print(json.dumps(main_job.experience(scene, options.kubernetes)))
        else:
            print(json.dumps(experience(scene, STATES[state], options.go)))
    # Only the logs are kept. Each member of etcd occupies 128 MB.
    for member in scene.all:
        shutil.rmtree(member.data, ignore_errors=True)


def run(system: str, state: str, folder: pathlib.Path) -> Run:
    command = [*THIS_COMMAND, "--run", system, state, str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, start_new_session=True)
    if done.returncode != 0:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "run.log").write_text(done.stderr)
        return Run(problem=f"{system}: {done.stderr.strip().rpartition('Error: ')[2][:300]}")
    return Run(*json.loads(done.stdout))


def run_round(states: Sequence[str], folder: pathlib.Path, jobs: int) -> dict[str, tuple[Run, Run]]:
    """The runs of etcd and of Cairn in each state."""
    keys = dict.fromkeys(key for state in states for key in [("etcd", in_etcd(state)), ("cairn", state)])
    with concurrent.futures.ThreadPoolExecutor(jobs) as threads:
        runs = {key: threads.submit(run, *key, folder / "-".join(key)) for key in keys}
    return {state: (runs["etcd", in_etcd(state)].result(), runs["cairn", state].result()) for state in states}


def print_table(results: Mapping[str, tuple[Run, Run]]) -> None:
    print("\n| State | Failed | Stale reads | Silent streams | Lost leases | Cells better | Cells worse |")
    print("|---|---|---|---|---|---|---|")
    for state, (etcd, cairn) in results.items():
        totals = [f"{etcd.total(outcome)} / {cairn.total(outcome)}" for outcome in OUTCOMES]
        worse = worse_cells(state, cairn, etcd)
        print(f"| `{state}`", *totals, len(worse_cells(state, etcd, cairn) - worse), f"{len(worse)} |", sep=" | ")


def compare(states: Sequence[str], root: pathlib.Path, options: argparse.Namespace) -> list[str]:
    """Prints the results, and returns the reasons for a failure."""
    results: dict[str, tuple[Run, Run]] = {}
    # By state, in how many rounds each cell was worse, and how many rounds had a result.
    worse: dict[str, collections.Counter[str]] = {state: collections.Counter() for state in states}
    rounds: collections.Counter[str] = collections.Counter()
    failures, undecided = [], list(states)
    # A round without a result does not count.
    for number in range(1, 2 * options.rounds + 1):
        due = [state for state in undecided if rounds[state] < options.rounds]
        for state, (etcd, cairn) in run_round(due, root / str(number), options.jobs).items():
            if problem := etcd.problem or cairn.problem:
                print(f"{state}, round {number}: no result from {problem}", flush=True)
                continue
            results[state], cells = (etcd, cairn), worse_cells(state, cairn, etcd)
            worse[state].update(cells)
            rounds[state] += 1
            print(f"{state}, round {number}: {len(cells)} of {len(cairn.counts)} cells are worse", flush=True)
            for cell in sorted(cairn.counts if options.cells or state == MAIN_JOB else cells):
                print(f"  {cell}: etcd {etcd.describe(cell)}; Cairn {cairn.describe(cell)}", flush=True)
            failures += [f"{state}: {cell} is wrong" for cell, counts in cairn.counts.items() if "wrong" in counts]
            if rounds[state] not in worse[state].values():
                undecided.remove(state)
    print_table({state: results[state] for state in states if state in results})
    for state in undecided:
        always = sorted(cell for cell, count in worse[state].items() if count == rounds[state])
        failures.append(f"{state}: worse than etcd in {', '.join(always)}" if always else f"{state}: no result")
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("states", nargs="*", metavar="STATE", help=f"some of {', '.join(STATES)}")
    parser.add_argument("--kubernetes", type=pathlib.Path, metavar="DIR")
    parser.add_argument("--cells", action="store_true", help="print every cell, not only those that are worse")
    parser.add_argument("--rounds", type=int, default=3, help="how often a cell must be worse [default: 3]")
    parser.add_argument("--jobs", type=int, default=6, help="the clusters that run at once [default: 6]")
    parser.add_argument("--binary", required=True, help="Cairn [default: CAIRN_BIN, or the release build]")
    parser.add_argument("--etcd", required=True, help="etcd [default: that of scripts/install/etcd]")
    parser.add_argument("--go", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--run", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.states) - set(STATES):
        parser.error(f"unknown states: {', '.join(sorted(unknown))}")
    if options.run:
        run_here(options.run[0], options.run[1], pathlib.Path(options.run[2]), options)
        sys.exit()
    isolate()
    root = pathlib.Path(tempfile.mkdtemp(prefix="cairn-sick-member-"))
    failures = compare([MAIN_JOB] if options.kubernetes else options.states or list(STATES), root, options)
    for failure in failures:
        print(f"FAILED: {failure}")
    if failures:
        print(f"The logs are in {root}.")
    else:
        shutil.rmtree(root)
    finish(failed=bool(failures))
