"""The blind drill. The operator gets a folder with three scripts, and sees neither the order of the causes nor the logs."""

import os
import pathlib
import random
import shlex
import time
from collections.abc import Sequence

from tests.kubernetes.diagnosis.causes import Round
from tests.kubernetes.diagnosis.stage import Stage

# `cairn slow` judges the last minute. After so many seconds, that minute has only the current cause.
WINDOW = 62
# The drill ends if the operator leaves it alone for so many seconds.
IDLE = 3_600
# The scripts and the drill exchange files in the folder `.drill`.
REQUEST = """rm -f "$state/reply"
echo {request} > "$state/new" && mv "$state/new" "$state/request"
until [ -e "$state/reply" ]; do
  kill -0 {drill} 2> /dev/null || [ -e "$state/reply" ] || {{ echo 'The drill is not running.' >&2; exit 1; }}
  sleep 0.5
done
cat "$state/reply"
"""
COMMAND = """printf 'cairn %s\\n' "$*" >> "$state/commands"
exec {workstation} "$@"
"""


class Desk:
    """The operator's folder."""

    def __init__(self, folder: pathlib.Path, stage: Stage) -> None:
        self.state = folder / ".drill"
        self.state.mkdir(parents=True, exist_ok=True)
        (self.state / "request").unlink(missing_ok=True)
        scripts = {name: REQUEST.format(request=name, drill=os.getpid()) for name in ("next", "stop")}
        scripts["cairn"] = COMMAND.format(workstation=shlex.join(stage.workstation()))
        for name, text in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\nstate={shlex.quote(str(self.state))}\n{text}")
            (folder / name).chmod(0o755)

    def wants_next(self) -> bool:
        """Waits for `next` or `stop`."""
        request, deadline = self.state / "request", time.monotonic() + IDLE
        while not request.exists():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.2)
        word = request.read_text().strip()
        request.unlink()
        return word == "next"

    def reply(self, text: str) -> None:
        (self.state / "commands").write_text("")
        (self.state / "draft").write_text(f"{text}\n")
        (self.state / "draft").rename(self.state / "reply")

    def commands(self) -> list[str]:
        """The commands since the last reply."""
        return (self.state / "commands").read_text().splitlines()


def drill(stage: Stage, desk: Desk, names: Sequence[str], chance: random.Random) -> None:
    with (stage.logs / "solution.txt").open("w", buffering=1) as solution:
        goes_on = desk.wants_next()
        for number, name in enumerate(chance.sample(names, len(names)), 1):
            if not goes_on:
                break
            now = Round(stage, name, chance)
            with now.planted():
                time.sleep(WINDOW)
                effect = "shown" if now.cause.has_effect(now) else "NOT SHOWN"
                print(f"Round {number}, {now.describe()}\n  effect: {effect}", file=solution)
                desk.reply(f"Round {number} of {len(names)} is ready. What, if anything, is slow or failing, and why?")
                goes_on = desk.wants_next()
                commands = desk.commands()
                print(f"  commands: {len(commands)}", *commands, sep="\n    ", file=solution)
    desk.reply("The drill is over.")
