"""The last result of each step of the soak, and the commit that it is about."""

import collections
import dataclasses
import json
import pathlib
import re
import subprocess
from collections.abc import Mapping

# This follows a commit if the files differed from it. Such a result is about no commit.
CHANGED = "+changes"


@dataclasses.dataclass(frozen=True)
class Entry:
    # passed, FAILED or skipped.
    result: str
    commit: str
    # The commit of the binary, which differs if that was built earlier.
    binary: str
    seed: int
    seconds: int

    def has_passed_on(self, commit: str, binary: str) -> bool:
        is_same = (self.commit, self.binary) == (commit, binary)
        return self.result == "passed" and is_same and not commit.endswith(CHANGED)

    def subject(self) -> str:
        return self.commit if self.commit.startswith(self.binary) else f"{self.commit} with the binary of {self.binary}"


def load(folder: pathlib.Path, step: str) -> Entry | None:
    """Each step has its own file, so several soaks can share a folder."""
    try:
        return Entry(**json.loads((folder / f"{step}.json").read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def store(folder: pathlib.Path, step: str, entry: Entry) -> None:
    (folder / f"{step}.json").write_text(json.dumps(dataclasses.asdict(entry)) + "\n")


def commit_of_files(root: pathlib.Path) -> str:
    def git(*words: str) -> str:
        return subprocess.check_output(["git", "--no-optional-locks", *words], cwd=root, text=True).strip()

    return git("rev-parse", "--short=9", "HEAD") + (CHANGED if git("status", "--porcelain") else "")


def commit_of_binary(binary: str) -> str:
    found = re.search(r"Git SHA: (\S+)", subprocess.check_output([binary, "--version"], text=True))
    return found[1] if found else "none"


def verdict(entries: Mapping[str, Entry | None]) -> str:
    passed = [entry for entry in entries.values() if entry and entry.result == "passed"]
    if len(passed) == len(entries) and all(entry.has_passed_on(passed[0].commit, passed[0].binary) for entry in passed):
        return f"Every step has passed on one commit: {passed[0].subject()}."
    counts = collections.Counter(map(state, entries.values()))
    return "NOT every step has passed on one commit: " + "; ".join(f"{n} {what}" for what, n in counts.items()) + "."


def state(entry: Entry | None) -> str:
    return f"{entry.result} on {entry.subject()}" if entry else "not run"
