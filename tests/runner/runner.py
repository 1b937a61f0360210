"""Installs the tools of steps, and runs steps side by side."""

import concurrent.futures
import dataclasses
import os
import pathlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NoReturn

from tests.common.suite import ROOT
from tests.runner import children, rust_tests
from tests.runner.step_run import Run
from tests.runner.table import ALONE, RUST, TOOLS, Step, Tests


def git(*words: str) -> str:
    return subprocess.check_output(["git", "--no-optional-locks", *words], cwd=ROOT, text=True).strip()


def new_seed() -> int:
    """A seed that no earlier run has had, since no step tries a thousand seeds in a second."""
    return int(time.time() * 1000)


def with_seed(step: Step, seed: int) -> Step:
    return dataclasses.replace(step, variables={"RUN_SEED": str(seed), **step.variables})


def install(steps: Sequence[Step], logs: pathlib.Path) -> set[str]:
    """Installs the tools of these steps. Returns those whose installers have failed."""
    wanted = {tool for step in steps for tool in step.tools}
    missing = [name for name, tool in TOOLS.items() if name in wanted and not os.environ.get(tool.variable)]
    run = Run(Step("", minutes=60, name="install"), logs)
    if missing:
        print(f"installing {', '.join(missing)}; the first time, this is slow: see {run.log}", flush=True)
    failed = set()
    for name in missing:
        run.note(f"== {name}, after {run.wall:.0f} s")
        status, output = run.execute(TOOLS[name].installer, ROOT, rust_tests.WITHOUT_CLIPPY)
        if status != 0:
            failed.add(name)
            print(f"{name} is not installed:", *output.splitlines()[-10:], sep="\n  ", flush=True)
    return failed


def export(steps: Sequence[Step], binary: str | None) -> None:
    """Sets the variables in which the steps find their tools and the binary. Without a binary, it builds one."""
    for name in {*RUST, *(tool for step in steps for tool in step.tools)}:
        tool = TOOLS[name]
        if tool.path and tool.path.exists() and not os.environ.get(tool.variable):
            os.environ[tool.variable] = str(tool.path)
    binary = binary or os.environ.get("CAIRN_BIN") or rust_tests.build_binary()
    if not os.access(binary, os.X_OK):
        sys.exit(f"{binary} is not an executable")
    os.environ["CAIRN_BIN"] = os.path.abspath(binary)


def run_all(
    steps: Sequence[Step], built: Sequence[rust_tests.Executable], logs: pathlib.Path, jobs: int
) -> Iterator[Run]:
    """Runs every step, whatever the others do. Yields each when it ends."""
    waiting = list(steps)
    running: dict[concurrent.futures.Future[Run], Step] = {}
    with concurrent.futures.ThreadPoolExecutor(max(len(steps), 1)) as pool:
        while waiting or running:
            while step := next_step(waiting, running.values(), jobs):
                waiting.remove(step)
                running[pool.submit(run_step, step, built, logs)] = step
            for future in concurrent.futures.wait(running, return_when="FIRST_COMPLETED").done:
                del running[future]
                yield future.result()


def next_step(waiting: Collection[Step], running: Collection[Step], jobs: int) -> Step | None:
    """The longest step for which cores are free. One that needs more than there are gets all."""
    busy = sum(step.cores for step in running)
    fitting = [step for step in waiting if not busy or busy + step.cores <= jobs]
    return min(fitting, key=lambda step: (step.cores == ALONE, -step.minutes), default=None)


def minutes(steps: Sequence[Step], jobs: int = 2) -> float:
    """How long `run_all` lasts if each step lasts as long as the table says."""
    waiting, now = list(steps), 0.0
    running: list[tuple[float, Step]] = []
    while waiting or running:
        while step := next_step(waiting, [other for _, other in running], jobs):
            waiting.remove(step)
            running.append((now + step.minutes, step))
        now = min(end for end, _ in running)
        running = [(end, other) for end, other in running if end > now]
    return now


def run_step(step: Step, built: Sequence[rust_tests.Executable], logs: pathlib.Path) -> Run:
    run = Run(step, logs)
    try:
        if isinstance(step.action, Tests):
            rust_tests.run_target(run, step.action, built)
        else:
            run.note(f"== {step.action}")
            run.as_one_test(["sh", "-c", step.action], ROOT, {})
    except OSError as error:
        run.fail(str(error))
    return run


def exit_with(main: Callable[[], int]) -> NoReturn:
    """Runs `main`. A signal ends all of its children."""
    # The main thread only waits for signals, so that no handler interrupts the code that starts children.
    received: list[int] = []

    def interrupt(number: int, _: object) -> None:
        received.append(number)
        if len(received) == 1:
            children.interrupt()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        try:
            sys.exit(thread.submit(main).result())
        except children.Interrupted:
            print("interrupted", file=sys.stderr)
            sys.exit(128 + received[0])
