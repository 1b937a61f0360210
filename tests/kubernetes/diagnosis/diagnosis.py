"""Plants one cause of slowness or failure at a time under kube-apiserver, and checks that the operator's commands name it.

  scripts/test/system exec diagnosis                    all causes
  scripts/test/system exec diagnosis hot-key healthy    some causes
  scripts/test/system exec diagnosis --blind DESK       a drill for a person, with the causes in the order of --seed

A cause passes if it has its effect, a command names its subject, and `cairn slow` blames nothing else. The logs have the output of each command.

In the drill, DESK/next heals the current cause, plants the next one, and returns a good minute later. DESK/cairn runs a command at the operator's
workstation, and DESK/stop ends the drill early. solution.txt in the logs has each round's cause and commands.

It needs root, Go and a C compiler. Set TMPDIR=/dev/shm, since a busy disk would be a second cause.
"""

import argparse
import contextlib
import dataclasses
import json
import os
import pathlib
import random
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from tests.common.suite import ROOT, TARGET, finish, isolate, output, skip
from tests.kubernetes.diagnosis import blind
from tests.kubernetes.diagnosis.causes import CAUSES, LOW_TXN_OPS, Round
from tests.kubernetes.diagnosis.stage import Stage

# The seconds for which a cause is in effect before the commands run. `cairn slow` judges the last 20 of them.
WAIT = 23
SLOW_JSON, SLOW_TEXT = "slow --since 20s -w json", "slow --since 20s"


def mentions(text: str, words: Sequence[str]) -> bool:
    """Whether the text has one of the words as a whole. A lease ID may have leading zeros."""
    return any(re.search(rf"(?<!\w)0*{re.escape(word)}(?!\w)", text) for word in words)


def names_subject(now: Round, text: str) -> bool:
    return mentions(text, now.subjects()[:1])


def is_furthest_behind(now: Round, text: str) -> bool:
    first = json.loads(text)["connections"][0]
    return bool(first["watches"][0].get("behind")) and first["client"]["address"] in now.subjects()


def names_setting(now: Round, text: str) -> bool:
    return all(mentions(text, [word]) for word in [*LOW_TXN_OPS.lstrip("-").split("="), now.victim.name])


@dataclasses.dataclass(frozen=True)
class Expected:
    # `cairn slow` must name the subject under one of these causes. Without any, it need not report anything.
    causes: str = ""
    # Further commands, each with the check of its output.
    commands: Mapping[str, Callable[[Round, str], bool]] = dataclasses.field(default_factory=dict)
    # The causes of findings that may have another subject, such as the clients that get errors.
    tolerated: str = ""


EXPECTED = {
    "healthy": Expected(),
    "leader-disk": Expected("disk"),
    "follower-disk": Expected("disk"),
    "lossy-link": Expected("link"),
    "throttled-cpu": Expected("cpu"),
    "paused-cpu": Expected("cpu"),
    "large-lists": Expected("large-lists"),
    "hot-key": Expected("hot-key", {"top --once --by key": names_subject}),
    "frozen-watcher": Expected("slow-client", {"clients -w json": is_furthest_behind, "clients": names_subject}),
    "differing-setting": Expected("errors", {"settings": names_setting}),
    "write-rate": Expected("tenant-limit"),
    "held-lock": Expected("", {"locks": names_subject}),
    "frozen-member": Expected("member-down"),
    "distant-leader": Expected("link"),
    "unread-lists": Expected("slow-client"),
}


def judge_findings(now: Round, text: str) -> Iterator[str]:
    expected, findings = EXPECTED[now.name], json.loads(text).get("findings", [])
    right = [finding for finding in findings if mentions(finding["subject"], now.subjects())]
    if expected.causes and not any(finding["cause"] in expected.causes.split() for finding in right):
        yield f"`cairn slow` does not name the subject under {expected.causes}"
    for finding in findings:
        if finding not in right and finding["cause"] not in expected.tolerated.split():
            yield f"`cairn slow` blames {finding['subject']} ({finding['cause']}): {finding['text']}"


def examine(now: Round) -> Iterator[str]:
    """Runs the commands, saves their output, and yields what is wrong."""
    expected, folder = EXPECTED[now.name], now.stage.logs / now.name
    folder.mkdir(exist_ok=True)
    outputs = {}
    for command in dict.fromkeys([SLOW_JSON, SLOW_TEXT, "status", *expected.commands]):
        done = now.stage.operate(*command.split())
        (folder / f"{re.sub('[ -]+', '-', command)}.txt").write_text(done.stdout + done.stderr)
        outputs[command] = done.stdout
    description = now.describe()
    (folder / "solution.txt").write_text(f"{description}\n")
    print(description, "cairn slow: " + outputs[SLOW_TEXT].partition("\n")[0], sep="\n  ", flush=True)
    if not now.cause.has_effect(now):
        yield "the cause does not have its effect"
    for command in [SLOW_JSON, *expected.commands]:
        try:
            if command == SLOW_JSON:
                yield from judge_findings(now, outputs[command])
            elif not expected.commands[command](now, outputs[command]):
                yield f"`cairn {command}` does not name the subject"
        except (ValueError, KeyError, TypeError) as error:
            yield f"the output of `cairn {command}` is not the expected JSON: {error!r}"


def check(stage: Stage, names: Sequence[str], chance: random.Random) -> list[str]:
    """Returns the causes that have failed."""
    failed = []
    for name in names:
        now = Round(stage, name, chance)
        with now.planted():
            time.sleep(WAIT)
            failures = list(examine(now))
        print("\n".join(f"FAILED: {name}: {failure}" for failure in failures) or f"ok: {name}", flush=True)
        failed += [name] if failures else []
    return failed


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("causes", nargs="*", metavar="CAUSE", help=f"some of {', '.join(CAUSES)}")
    parser.add_argument("--blind", type=pathlib.Path, metavar="DESK", help="the folder for the operator's scripts")
    parser.add_argument("--seed", type=int, default=1, help="chooses the victims and the culprits [default: 1]")
    binary = os.environ.get("CAIRN_BIN", str(TARGET / "release/cairn"))
    parser.add_argument("--binary", default=binary, help="[default: CAIRN_BIN, or the release build]")
    logs = TARGET / "diagnosis"
    parser.add_argument("--logs", type=pathlib.Path, default=logs, metavar="DIR", help="[default: target/diagnosis]")
    options = parser.parse_intermixed_args()
    if unknown := set(options.causes) - set(CAUSES):
        parser.error(f"unknown causes: {', '.join(sorted(unknown))}")
    return options


def main() -> None:
    options = parse_arguments()
    isolate()
    if missing := [tool for tool in ("go", "cc", "nsenter") if not shutil.which(tool)]:
        skip(f"PATH lacks {', '.join(missing)}")
        finish()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    kubernetes = pathlib.Path(output(ROOT / "scripts/install/kubernetes").strip())
    names, chance, logs = options.causes or list(CAUSES), random.Random(options.seed), options.logs.absolute()
    logs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, Stage(pathlib.Path(folder), logs, options.binary) as stage:
        # Other work on the machine must not be a second cause. Linux may share the CPU by session first.
        with contextlib.suppress(OSError):
            os.nice(-10)
            pathlib.Path("/proc/self/autogroup").write_text("-10")
        stage.open(kubernetes)
        if options.blind:
            desk = blind.Desk(options.blind.absolute(), stage)
            print(f"The drill is ready. Run {options.blind}/next for the first round.", flush=True)
            blind.drill(stage, desk, names, chance)
            return
        failed = check(stage, names, chance)
    print(f"{len(names) - len(failed)} of {len(names)} causes pass. The logs are in {logs}.")
    finish(failed=bool(failed))
