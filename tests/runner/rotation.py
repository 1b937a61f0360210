"""The nightly rotation: it runs the steps with the oldest results first, and repeats a failed step with the same seed.

The results only order the rotation. The release gate neither reads nor writes them.
"""

import dataclasses
import json
import time
from collections.abc import Callable, Iterator, Sequence

from tests.common.suite import TARGET
from tests.runner import runner
from tests.runner.step_run import Run
from tests.runner.table import Step

LOGS = TARGET / "rotation"


@dataclasses.dataclass(frozen=True)
class Record:
    """The last run of a step."""

    # Or passed, FAILED or skipped.
    result: str = "not run"
    commit: str = ""
    seed: int = 0
    seconds: int = 0
    ended: float = 0


def rotate(
    steps: Sequence[Step], minutes: float, jobs: int, seed: int | None, execute: Callable[[list[Step]], Iterator[Run]]
) -> Iterator[Run]:
    """Runs rounds until the minutes are spent, or one round of all steps if `minutes` is 0. `seed` is for the first round."""
    commit = runner.git("rev-parse", "--short=9", "HEAD")
    # At least one step runs, or else a step that is longer than `minutes` would never run.
    due = oldest(steps, minutes, jobs, at_least=1) if minutes else steps
    while due:
        began = time.monotonic()
        for run in execute([runner.with_seed(step, next_seed(step) if seed is None else seed) for step in due]):
            store(run, commit)
            yield run
        minutes -= max(runner.minutes(due, jobs), (time.monotonic() - began) / 60)
        seed = None
        # Only a step that has passed is repeated, so that the log of a failure stays.
        steps = [step for step in steps if step not in due or last(step).result == "passed"]
        due = oldest(steps, minutes, jobs, at_least=0)


def oldest(steps: Sequence[Step], minutes: float, jobs: int, at_least: int) -> list[Step]:
    """The steps with the oldest results that fit into the time."""
    due: list[Step] = []
    for step in sorted(steps, key=lambda step: last(step).ended):
        if len(due) < at_least or runner.minutes([*due, step], jobs) <= minutes:
            due.append(step)
    return due


def next_seed(step: Step) -> int:
    record = last(step)
    return record.seed if record.result == "FAILED" else runner.new_seed()


def last(step: Step) -> Record:
    file = LOGS / f"{step.name}.json"
    return Record(**json.loads(file.read_text())) if file.exists() else Record()


def store(run: Run, commit: str) -> None:
    # Only a pass closes a failure.
    is_failed = run.failed or (run.skipped and last(run.step).result == "FAILED")
    result = "FAILED" if is_failed else "skipped" if run.skipped else "passed"
    record = Record(result, commit, int(run.step.variables["RUN_SEED"]), round(run.wall), time.time())
    draft = LOGS / f"{run.step.name}.new"
    draft.write_text(json.dumps(dataclasses.asdict(record)) + "\n")
    draft.replace(draft.with_suffix(".json"))


def print_results(steps: Sequence[Step]) -> None:
    for step in steps:
        record = last(step)
        days = (time.time() - record.ended) / 86400
        details = f" on {record.commit}, {days:.1f} days ago, {record.seconds} s, seed {record.seed}"
        print(f"{step.name:26} {record.result}{details if record.ended else ''}")
    failures = [step.name for step in steps if last(step).result == "FAILED"]
    print(f"Open failures: {', '.join(failures) or 'none'}")
