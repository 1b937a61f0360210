"""The run of one step: its commands, their log, and their results."""

import os
import pathlib
import re
import string
import sys
import time
from collections.abc import Sequence

from tests.common.suite import CACHE, SKIPPED, TARGET
from tests.runner import children
from tests.runner.table import Step

IS_CI = os.environ.get("CI") == "true"
# A command counts as hung after this many seconds beyond three times its usual time.
HUNG = 600


class Run:
    def __init__(self, step: Step, logs: pathlib.Path) -> None:
        self.step, self.log = step, logs / f"{step.name}.log"
        logs.mkdir(parents=True, exist_ok=True)
        self.log.write_text("")
        self.passed = self.failed = self.skipped = 0
        self.reasons: list[str] = []
        self.wall = self.cpu = 0.0
        self.environment = os.environ | {"CACHE": str(CACHE), "BUILT": str(TARGET), "LOGS": str(logs)}
        for name, value in step.variables.items():
            self.environment[name] = string.Template(value).safe_substitute(self.environment)
            self.note(f"{name}={self.environment[name]}")

    def execute(self, command: Sequence[str], cwd: pathlib.Path, variables: dict[str, str]) -> tuple[int, str]:
        """Appends the output of a command to the log. Returns its exit status and that output."""
        began, offset = time.monotonic(), self.log.stat().st_size
        limit = HUNG + 3 * 60 * self.step.minutes
        with self.log.open("a") as log:
            ended = children.run(command, cwd, self.environment | variables, log, log, limit)
        self.wall += time.monotonic() - began
        self.cpu += ended.cpu
        return ended.status, self.log.read_bytes()[offset:].decode(errors="replace")

    def note(self, line: str) -> None:
        with self.log.open("a") as log:
            print(line, file=log)

    def fail(self, reason: str) -> None:
        self.failed += 1
        self.note(f"FAILED: {reason}")

    def skip(self, reason: str) -> None:
        if IS_CI:
            self.fail(f"{reason} (nothing may be skipped with CI=true)")
        else:
            self.skipped += 1
            self.reasons.append(reason)

    def as_one_test(self, command: Sequence[str], cwd: pathlib.Path, variables: dict[str, str]) -> None:
        status, output = self.execute(command, cwd, variables)
        reasons = re.findall(r"^SKIPPED: (.*)", output, re.MULTILINE)
        if status not in (0, SKIPPED):
            self.fail(f"exit status {status}")
        elif status == SKIPPED or reasons:
            self.skip("; ".join(reasons) or "no reason was printed")
        else:
            self.passed += 1

    def is_empty(self) -> bool:
        return not (self.passed or self.failed or self.skipped)

    def report(self) -> None:
        print(f"{self.step.name:26} {self.wall:4.0f} s, CPU {self.cpu:4.0f} s   {counts([self])}")
        for reason in self.reasons:
            print(f"  skipped: {reason}")
        sys.stdout.flush()


def counts(runs: Sequence[Run]) -> str:
    passed = sum(run.passed for run in runs)
    failed = sum(run.failed for run in runs)
    skipped = sum(run.skipped for run in runs)
    return f"{passed} passed, {failed} failed, {skipped} skipped"
