"""Runs the rotation: the steps of tests/runner/table.py that .ci/run leaves out. Needs what that needs, rustup, and 35 GB
in TMPDIR.

  scripts/soak 60                  for about 60 minutes plus the builds, oldest result first; the oldest runs even if it is longer
  scripts/soak                     each step once
  scripts/soak fuzz cluster.chaos  these suites and steps
  scripts/soak --release           the steps of `.ci/run --release`, and then the gate; with --list, only the gate
  scripts/soak --list              the last result of each step, and its age
  scripts/soak --data DIR          instead, `scripts/test/production --data DIR`: a long load on data that is kept between runs

Logs and results are kept in target/soak. A failure stays open, and its step keeps its seed, until that step passes.
The gate needs no open failure, and a pass of each step that is marked `release` or `gate`, on the files that its subject has now.
"""

import argparse
import dataclasses
import hashlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from typing import NoReturn

from tests.common.suite import ROOT, TARGET
from tests.runner import runner, rust_tests, table
from tests.runner.step_run import Run, counts
from tests.runner.table import Step

LOGS = TARGET / "soak"
STEPS = sorted([*table.steps(are_long=False), *table.steps(are_long=True)], key=lambda step: step.name)
# This follows a commit if the files differed from it.
CHANGED = "+changes"


@dataclasses.dataclass(frozen=True)
class Record:
    """The last run of a step. Each step has its own file, so several soaks can share a folder."""

    # Or passed, FAILED or skipped.
    result: str = "not run"
    # The commits of the files and of the binary.
    commit: str = ""
    binary: str = ""
    seed: int = 0
    seconds: int = 0
    ended: float = 0
    # The digest of the step's subject when the soak began.
    subject: str = ""


def run_steps() -> int:
    options = parse_arguments()
    steps = [step for step in STEPS if (names_of(step) & set(options.names) if options.names else not step.ci)]
    steps = [
        step for step in steps if names_of(step).isdisjoint(options.without) and (step.release or not options.release)
    ]
    if options.install:
        return int(bool(runner.install(steps, LOGS)))
    if options.build:
        runner.export([], options.binary)
        return int(bool(prepare(steps, options)[0]))
    runs = [] if options.list else list(rotate(steps, options))
    failed = [run for run in runs if run.failed]
    for run in failed:
        print(f"\n== {run.log}", *run.log.read_text(errors="replace").splitlines()[-60:], sep="\n")
    if runs:
        print(f"\n{counts(runs)}\n")
    open_failures = print_results()
    if not options.release:
        return int(bool(failed))
    files = checksums()
    needed = [step for step in STEPS if step.release or step.gate]
    lacking = [
        step.name for step in needed if (last(step).result, last(step).subject) != ("passed", digest(step, files))
    ]
    if lacking:
        print("These steps have not passed since their subject changed. Run: scripts/soak", *lacking)
    return int(bool(failed or open_failures or lacking))


def checksums() -> dict[str, str]:
    """Of each file that Git does not ignore, committed or not."""
    names = runner.git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return {name: hashlib.sha256((ROOT / name).read_bytes()).hexdigest() for name in names if (ROOT / name).is_file()}


def digest(step: Step, files: dict[str, str]) -> str:
    paths = table.subject(step)
    own = sorted(file for file in files.items() if file[0].startswith(paths))
    return hashlib.sha256(json.dumps(own).encode()).hexdigest()[:16]


def rotate(steps: list[Step], options: argparse.Namespace) -> Iterator[Run]:
    """Runs rounds until the minutes are spent. Only a step that has passed is repeated, so the log of a failure stays."""
    commit = runner.git("rev-parse", "--short=9", "HEAD") + (CHANGED if runner.git("status", "--porcelain") else "")
    files = checksums()
    runner.export([], options.binary)
    version = subprocess.check_output([os.environ["CAIRN_BIN"], "--version"], text=True)
    binary = "".join(re.findall(r"Git SHA: (\S+)", version))

    def is_done(record: Record) -> bool:
        is_current = (record.commit, record.binary) == (commit, binary) and not commit.endswith(CHANGED)
        return record.result == "passed" and bool(options.unpassed or (options.resume and is_current))

    steps = [step for step in steps if not is_done(last(step))]
    left, seed = options.minutes, options.seed
    # A step that is longer than the whole time would never run otherwise.
    due = oldest(steps, left, options.jobs, at_least=1) if left else steps
    while due:
        missing, built = prepare(due, options)
        planned, began = runner.minutes(due, options.jobs), time.monotonic()
        print(f"{planned:.0f} minutes for {len(due)} steps on {commit}; the logs are in {LOGS}", flush=True)
        for run in runner.run_all([runnable(step, seed, missing) for step in due], built, LOGS, options.jobs):
            store(run, commit, binary, digest(run.step, files))
            yield run
        left, seed = left - max(planned, (time.monotonic() - began) / 60), None
        steps = [step for step in steps if step not in due or last(step).result == "passed"]
        due = oldest(steps, left, options.jobs, at_least=0)


def oldest(steps: Sequence[Step], minutes: float, jobs: int, at_least: int) -> list[Step]:
    """The steps with the oldest results that fit into the time."""
    due: list[Step] = []
    for step in sorted(steps, key=lambda step: last(step).ended):
        if len(due) < at_least or runner.minutes([*due, step], jobs) <= minutes:
            due.append(step)
    return due


def prepare(steps: Sequence[Step], options: argparse.Namespace) -> tuple[set[str], list[rust_tests.Executable]]:
    """Returns the tools that cannot be installed, and the test binaries."""
    missing = set() if options.no_install else runner.install(steps, LOGS)
    runner.export(steps, os.environ["CAIRN_BIN"])
    return missing, rust_tests.build([step for step in steps if missing.isdisjoint(step.tools)])


def runnable(step: Step, seed: int | None, missing: set[str]) -> Step:
    """Gives a step its seed, and makes it fail if it lacks a tool."""
    if seed is None:
        # No step tries a thousand seeds in a second, so no run before has had these.
        seed = last(step).seed if last(step).result == "FAILED" else int(time.time() * 1000)
    action = step.action if missing.isdisjoint(step.tools) else "echo a tool is missing: see install.log; false"
    return dataclasses.replace(step, action=action, variables={"SOAK_SEED": str(seed), **step.variables})


def last(step: Step) -> Record:
    file = LOGS / f"{step.name}.json"
    return Record(**json.loads(file.read_text())) if file.exists() else Record()


def store(run: Run, commit: str, binary: str, subject: str) -> None:
    if not (run.passed or run.failed or run.skipped):
        run.fail("no test matches")
    is_open = run.failed or (run.skipped and last(run.step).result == "FAILED")
    result = "FAILED" if is_open else "skipped" if run.skipped else "passed"
    record = Record(result, commit, binary, int(run.step.variables["SOAK_SEED"]), round(run.wall), time.time(), subject)
    draft = LOGS / f"{run.step.name}.new"
    draft.write_text(json.dumps(dataclasses.asdict(record)) + "\n")
    draft.replace(draft.with_suffix(".json"))


def names_of(step: Step) -> set[str]:
    return {step.name, step.suite}


def print_results() -> list[str]:
    """Returns the steps with an open failure."""
    for step in STEPS:
        record = last(step)
        age = f"{(time.time() - record.ended) / 86400:.1f} days ago"
        binary = "" if record.commit.startswith(record.binary) else f" with the binary of {record.binary}"
        details = f" on {record.commit}{binary}, {age}, {record.seconds} s, seed {record.seed}"
        print(
            f"{step.name:26} {record.result}{details if record.ended else ' here, but by .ci/run' if step.ci else ''}"
        )
    failures = [step.name for step in STEPS if last(step).result == "FAILED"]
    print(f"Open failures: {', '.join(failures) or 'none'}")
    return failures


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="MINUTES | SUITE | STEP")
    parser.add_argument("--without", action="append", default=[], metavar="NAME", help="leave out a suite or a step")
    parser.add_argument("--list", action="store_true", help="only print the steps and their results")
    parser.add_argument("--release", action="store_true", help="only the steps of the release check")
    resuming = parser.add_mutually_exclusive_group()
    resuming.add_argument("--resume", action="store_true", help="leave out what has passed on this commit")
    resuming.add_argument("--unpassed", action="store_true", help="leave out what has passed on any commit")
    parser.add_argument("--seed", type=int, metavar="N", help="of the first round")
    runner.add_options(parser)
    options = parser.parse_intermixed_args()
    options.minutes = int(options.names.pop(0)) if options.names and options.names[0].isdecimal() else 0
    if unknown := {*options.names, *options.without}.difference(*map(names_of, STEPS)):
        parser.error(f"no such suite or step: {', '.join(sorted(unknown))}; --list prints them")
    return options


def endure(directory: str, *options: str) -> NoReturn:
    directory = os.path.realpath(directory)
    os.chdir(ROOT)
    if status := subprocess.call(["cargo", "build", "--release", "--locked", "--quiet"]):
        sys.exit(status)
    os.environ.setdefault("CAIRN_BIN", str(TARGET / "release/cairn"))
    os.execv("scripts/test/production", ["production", "--data", directory, *options])


def main() -> None:
    if sys.argv[1:2] == ["--data"] and sys.argv[2:]:
        endure(*sys.argv[2:])
    runner.exit_with(run_steps)
