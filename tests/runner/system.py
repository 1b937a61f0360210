"""Lists and runs the suites: all tests that `cargo test --workspace` leaves out.

  scripts/test/system                            lists the groups and their suites
  scripts/test/system etcd console               runs a group and a suite
  scripts/test/system cluster.chaos --seed 7     runs one step
  scripts/test/system cluster --filter leases::  runs the Rust tests whose names contain this text
  scripts/test/system cluster --all --list       lists all steps of a suite, with their minutes and commands
  scripts/test/system exec day --pairs           runs the program of a suite with its own options; `exec` alone lists the programs

A suite runs its short steps, or its long steps if it has no short ones. The tools of the steps are installed first, and the
binary and the tests are built. The logs are kept in target/system. The suites are the rows of tests/runner/table.py.

A test that lacks a tool or a privilege is skipped, which is a failure with CI=true or --release. A Rust test declares its needs
with #[ignore = "needs etcd, root"]; they are btrfs, etcd, prometheus, root, ssh, strace, and time, which is always met.
A program that skips a part exits with 77.
"""

import argparse
import dataclasses
import os
import pathlib
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import NoReturn

from tests.common.suite import LAUNCH, ROOT, TARGET
from tests.runner import rotation, runner, rust_tests, table
from tests.runner.step_run import IS_CI, Run, counts
from tests.runner.table import Step, Tests

LOGS = TARGET / "system"
STEPS = table.steps()
# The programs that `exec` runs: those of the steps, and a cluster for experiments.
PROGRAMS = {"local-cluster"}.union(*(re.findall(rf"{table.EXEC} ([\w-]+)", str(step.action)) for step in STEPS))
# How much of its log a long step prints after a failure.
LAST_LINES = 60


def main() -> None:
    if sys.argv[1:2] == ["exec"]:
        execute_program(*sys.argv[2:])
    options = parse_arguments()
    runner.exit_with(lambda: list_or_run(options))


def execute_program(name: str = "", *arguments: str) -> NoReturn:
    """Replaces this process with NAME.sh, which prepares what a suite needs, or else with NAME.py."""
    if name not in PROGRAMS:
        sys.exit(f"usage: {table.EXEC} PROGRAM [ARGUMENT ...]\nThe programs are {', '.join(sorted(PROGRAMS))}.")
    file = f"{name.replace('-', '_')}.sh"
    scripts = [*ROOT.glob(f"tests/*/{file}"), *ROOT.glob(f"tests/*/*/{file}")]
    command = [str(scripts[0])] if scripts else [*LAUNCH, name]
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execv(command[0], [*command, *arguments])


def list_or_run(options: argparse.Namespace) -> int:
    if not options.names and not options.filter and not has_selection(options):
        print_groups(options.jobs)
        return 0
    steps = select(options)
    logs = rotation.LOGS if options.rotation else LOGS
    if options.list and options.rotation:
        rotation.print_results(steps)
        return 0
    if options.list or (options.changed is not None and not steps):
        print_steps(steps, options.jobs)
        return 0
    if options.install:
        missing = runner.install(steps, logs)
        return int(IS_CI and bool(missing))
    if options.build:
        prepare(steps, options, logs)
        return 0
    if options.rotation:
        rounds = rotation.rotate(
            steps, options.minutes, options.jobs, options.seed, lambda due: execute(due, options, logs)
        )
        runs = list(rounds)
        rotation.print_results([step for step in STEPS if not step.ci or step in steps])
    else:
        default_seed = runner.new_seed() if options.release else 1
        seed = default_seed if options.seed is None else options.seed
        runs = list(execute([runner.with_seed(step, seed) for step in steps], options, logs))
    return report(runs, may_skip=not options.release)


def has_selection(options: argparse.Namespace) -> bool:
    chosen = (options.short, options.all, options.ci, options.release, options.rotation, options.changed is not None)
    return any(chosen)


def names_of(step: Step) -> set[str]:
    return {step.name, step.suite, table.GROUP_OF[step.suite]}


def is_default(step: Step) -> bool:
    """Whether the name of its suite selects the step."""
    return not step.is_long or not table.SUITES[step.suite].short


def is_selected(step: Step, options: argparse.Namespace) -> bool:
    names = names_of(step)
    if (options.names and names.isdisjoint(options.names)) or not names.isdisjoint(options.without):
        return False
    if options.changed is not None:
        return not step.is_long and step.suite in options.changed
    if options.short or options.filter:
        return not step.is_long
    if options.ci:
        return step.ci
    if options.release:
        return step.release
    if options.rotation:
        return not step.ci or step.name in options.names
    return options.all or is_default(step) or step.name in options.names


def select(options: argparse.Namespace) -> list[Step]:
    """With --filter, a suite of Rust tests becomes one step. Any other suite then runs only if it is named."""
    steps = {}
    for step in (step for step in STEPS if is_selected(step, options)):
        if options.filter and isinstance(step.action, Tests) and rust_tests.TARGETS.get(step.action.target, True):
            tests = Tests(step.action.target, options.filter)
            steps[step.suite] = dataclasses.replace(step, name=step.suite, action=tests)
        elif not options.filter or step.suite in options.names:
            steps[step.name] = step
    return list(steps.values())


def prepare(
    steps: Sequence[Step], options: argparse.Namespace, logs: pathlib.Path
) -> tuple[list[Step], list[rust_tests.Executable]]:
    """Installs the tools and builds the tests. Returns the steps, and the test binaries.

    A short step reports by itself what it skips without a tool. A long step is replaced by one that fails."""
    missing = set() if options.no_install else runner.install(steps, logs)
    failure = "echo a tool is missing: see install.log; false"
    steps = [
        dataclasses.replace(step, action=failure, tools=(), builds="")
        if step.is_long and not missing.isdisjoint(step.tools)
        else step
        for step in steps
    ]
    return steps, rust_tests.build(steps)


def execute(steps: Sequence[Step], options: argparse.Namespace, logs: pathlib.Path) -> Iterator[Run]:
    print(f"{duration(steps, options.jobs)}; the logs are in {logs}", flush=True)
    steps, built = prepare(steps, options, logs)
    runner.export(steps, options.binary)
    for run in runner.run_all(steps, built, logs, options.jobs):
        if run.is_empty() and not options.filter:
            run.fail("no test matches")
        run.report()
        yield run


def report(runs: Sequence[Run], may_skip: bool) -> int:
    """Prints the logs of the failures and the totals. Returns the exit status."""
    for run in (run for run in runs if run.failed):
        lines = run.log.read_text(errors="replace").splitlines()
        print(f"\n== {run.log}", *(lines[-LAST_LINES:] if run.step.is_long else lines), sep="\n")
    if all(run.is_empty() for run in runs):
        print("no test matches")
        return 1
    print(counts(runs))
    unpassed = [run.step for run in runs if run.failed or (run.skipped and not may_skip)]
    for step in unpassed:
        print(f"To repeat: scripts/test/system {step.name} --seed {step.variables['RUN_SEED']}")
    return int(bool(unpassed))


def duration(steps: Sequence[Step], jobs: int) -> str:
    return f"{runner.minutes(steps, jobs):.0f} minutes for {len(steps)} steps"


def print_groups(jobs: int) -> None:
    for name, group in table.GROUPS.items():
        print(f"{name} (needs {group.needs})")
        for suite_name, suite in group.suites.items():
            minutes = runner.minutes([step for step in STEPS if step.suite == suite_name and is_default(step)], jobs)
            print(f"  {suite_name:15}{max(minutes, 1):3.0f} min  {suite.summary}")
        print()
    print("Run a group or a suite with `scripts/test/system NAME`. `--help` has the options.")


def print_steps(steps: Sequence[Step], jobs: int) -> None:
    for step in steps:
        check = "ci" if step.ci else "release" if step.release else "nightly"
        print(f"{step.name:26}{step.minutes:4.1f} min  {check:8} {' '.join(str(step.action).split())}")
    print(duration(steps, jobs))


def changed_suites(base: str) -> set[str]:
    try:
        paths = runner.git("diff", "-z", "--name-only", "--no-renames", "--merge-base", base, "--")
    except subprocess.CalledProcessError:
        raise argparse.ArgumentTypeError(f"cannot compare with {base}; name the last commit that was pushed") from None
    paths += runner.git("ls-files", "-z", "--others", "--exclude-standard")
    return {suite for path in paths.split("\0") for suite in table.affected(path)}


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a group, a suite or a step")
    select = parser.add_argument_group("other steps, of the named suites or of all").add_mutually_exclusive_group()
    select.add_argument("--short", action="store_true", help="only the short steps")
    select.add_argument("--all", action="store_true", help="the short and the long steps")
    select.add_argument("--changed", type=changed_suites, metavar="COMMIT", help="the short steps of changed paths")
    select.add_argument("--ci", action="store_true", help="the steps of .ci/run")
    select.add_argument("--release", action="store_true", help="the steps that `.ci/run --release` adds")
    select.add_argument(
        "--rotation", action="store_true", help="all steps that .ci/run leaves out; keeps results in target/rotation"
    )
    add = parser.add_argument
    add("--minutes", type=positive, default=0, metavar="N", help="how long the rotation runs, oldest result first")
    add("--without", action="append", default=[], metavar="NAME", help="leave out a group, a suite or a step")
    add("--filter", action="append", default=[], metavar="TEXT", help="may be repeated")
    add("--seed", type=int, metavar="N", help="[default: 1, or a new one with --release and --rotation]")
    add("--jobs", type=positive, default=2, metavar="N", help="the cores to keep busy [default: 2]")
    add("--binary", metavar="PATH", help="[default: CAIRN_BIN, or a release build]")
    add("--list", action="store_true", help="only print the steps, or the results of the rotation")
    add("--build", action="store_true", help="only install the tools and build the tests")
    installing = parser.add_mutually_exclusive_group()
    installing.add_argument("--install", action="store_true", help="only install the tools")
    installing.add_argument("--no-install", action="store_true", help="run no installer")
    options = parser.parse_intermixed_args()
    if unknown := {*options.names, *options.without}.difference(*map(names_of, STEPS)):
        parser.error(f"no such group, suite or step: {', '.join(sorted(unknown))}; `--all --list` prints the steps")
    if options.minutes and not options.rotation:
        parser.error("--minutes needs --rotation")
    acts = options.install or options.build or options.without or options.binary or options.seed is not None
    if acts and not (options.names or options.filter or has_selection(options)):
        parser.error("name a group, a suite or a step, or use an option such as --short")
    return options
