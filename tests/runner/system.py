"""Runs the system tests against an optimised binary: every test that `cargo test --workspace` leaves out, except for the long
ones of scripts/soak. It first installs the tools that they need, and builds the binary and the tests.

  scripts/test/system                            all suites
  scripts/test/system cluster console            these suites
  scripts/test/system cluster --filter leases::  the Rust tests whose names contain this
  scripts/test/system --ci                       the main job, as in .ci/run
  scripts/test/system --changed origin/main      the suites whose paths have changed since, committed or not

A test that lacks a tool or a privilege is reported as skipped, or as failed with CI=true. A Rust test declares them with
#[ignore = "needs etcd, root"]; the needs are btrfs, etcd, prometheus, root, ssh, strace, and time, which is always met. A script exits with 77.
The suites are the rows of tests/runner/table.py. The output of each is kept in target/system.
"""

import argparse
import dataclasses
import subprocess

from tests.common.suite import TARGET
from tests.runner import runner, rust_tests, table
from tests.runner.step_run import IS_CI, counts

LOGS = TARGET / "system"
STEPS = table.steps(are_long=False)
SUITES = sorted({step.suite for step in STEPS})


def run_steps() -> int:
    options = parse_arguments()
    steps = select(options)
    if options.list or (options.changed is not None and not steps):
        print(
            f"{runner.minutes(steps, options.jobs):.0f} minutes for {len(steps)} steps", *(step.name for step in steps)
        )
        return 0
    # A suite reports by itself what it cannot do without a tool.
    missing = set() if options.no_install else runner.install(steps, LOGS)
    if options.install:
        return int(IS_CI and bool(missing))
    if options.build:
        rust_tests.build(steps)
        return 0
    runner.export(steps, options.binary)
    runs = list(runner.run_all(steps, rust_tests.build(steps), LOGS, options.jobs))
    for run in runs:
        if run.failed:
            print(f"\n== {run.log}\n{run.log.read_text(errors='replace')}")
    is_empty = not any(run.passed or run.failed or run.skipped for run in runs)
    if is_empty:
        print("no test matches")
    print(counts(runs))
    return int(is_empty or any(run.failed for run in runs))


def select(options: argparse.Namespace) -> list[table.Step]:
    """A suite that cannot be filtered runs beside a filter only if it is named."""
    suites = set(options.suites or SUITES) & set(SUITES if options.changed is None else options.changed)
    steps = {}
    for step in (step for step in STEPS if step.suite in suites and (step.ci or not options.ci)):
        if options.filter and isinstance(step.action, table.Tests) and rust_tests.TARGETS.get(step.action.target, True):
            tests = table.Tests(step.action.target, options.filter)
            steps[step.suite] = dataclasses.replace(step, name=step.suite, action=tests)
        elif options.suites or not options.filter:
            steps[step.name] = step
    return list(steps.values())


def changed_suites(base: str) -> set[str]:
    try:
        paths = runner.git("diff", "-z", "--name-only", "--no-renames", "--merge-base", base, "--")
    except subprocess.CalledProcessError:
        raise argparse.ArgumentTypeError(f"cannot compare with {base}; name the last commit that was pushed") from None
    paths += runner.git("ls-files", "-z", "--others", "--exclude-standard")
    return {suite for path in paths.split("\0") for suite in table.affected(path)}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=", ".join(SUITES))
    parser.add_argument("--filter", action="append", default=[], metavar="TEXT", help="may be repeated")
    parser.add_argument("--ci", action="store_true", help="only the steps of .ci/run")
    parser.add_argument("--changed", type=changed_suites, metavar="COMMIT", help="only the suites of changed paths")
    parser.add_argument("--list", action="store_true", help="only print the steps and their duration")
    runner.add_options(parser)
    options = parser.parse_intermixed_args()
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"no such suite: {', '.join(sorted(unknown))}; there are {', '.join(SUITES)}")
    return options


def main() -> None:
    runner.exit_with(run_steps)
