"""Checks tests/simulation/model/shortcuts.pml exhaustively with Spin, and that each planted bug has a counterexample. It needs gcc."""

import argparse
import pathlib
import re
import subprocess
import sys
import tempfile

from tests.common.suite import ROOT

# BEFORE and AFTER are sets of voters. The lowest bit is the first leader.
THREE = {"MEMBERS": 3, "TERMS": 3, "WRITES": 1, "BEFORE": 0b111, "AFTER": 0b111}
FOUR = THREE | {"MEMBERS": 4, "TERMS": 2}
BOUNDS = {
    "two-writes": THREE | {"WRITES": 2, "FOLLOWERS_SYNC_LATER": 1},
    "promote-learner": THREE | {"BEFORE": 0b011, "FOLLOWERS_SYNC_LATER": 1},
    "remove-follower": THREE | {"AFTER": 0b011},
    "remove-leader": THREE | {"AFTER": 0b110},
    "leave-one-voter": THREE | {"BEFORE": 0b011, "AFTER": 0b001},
    "joint-replace-leader": THREE | {"BEFORE": 0b011, "AFTER": 0b110},
    "joint-grow": THREE | {"BEFORE": 0b001},
    "rollback": THREE | {"ROLLBACKS": 1},
    # Any two of three members are a majority, which hides mistakes in counting.
    "four-members": FOUR | {"AFTER": 0b1011},
    # Replacing a member passes through four voters, which switches the shortcuts off and on.
    "three-to-four": FOUR | {"AFTER": 0b1111},
    "four-to-three": FOUR | {"BEFORE": 0b1111},
    "four-without-leader": FOUR | {"BEFORE": 0b1111, "AFTER": 0b1110},
}
# By the switches that it sets: the bounds of a variant, and the property that it must violate.
VARIANTS = {
    "ASKER_OF_ANY_TERM": ("two-writes", "read_is_fresh"),
    "LEARNER_COUNTS": ("four-members", "read_is_fresh|entries_survive"),
    "ONE_SIDE_COUNTS": ("four-members", "read_is_fresh|entries_survive"),
    "ROLLED_BACK_COUNTS": ("rollback", "read_is_fresh"),
    "BEFORE_FIRST_COMMIT": ("two-writes", "read_is_fresh"),
    "READ_BELOW_ANNOUNCED": ("two-writes", "read_is_fresh"),
    "ASKER_LOWERS_INDEX": ("two-writes", "read_is_fresh"),
    "OLD_REPORT_COUNTS": ("two-writes", "read_is_fresh"),
    "LATE_ECHO_CONFIRMS": ("two-writes", "read_is_fresh"),
    "SILENT_IS_BEHIND": ("rollback", "read_is_fresh|entries_survive"),
    "ANNOUNCE_UNSYNCED": ("two-writes", "entries_survive"),
    "COMMIT_UNSYNCED": ("two-writes", "read_is_fresh|entries_survive"),
    "COMMIT_OLD_TERM": ("two-writes", "entries_agree"),
    "ACROSS_CHANGE": ("promote-learner", "leader_commits_changes"),
    # Both shortcuts are taken after two leader changes and a membership change.
    "REACH_READ": ("promote-learner", "unreached"),
    "REACH_COMMIT": ("promote-learner", "unreached"),
    # A repeated read ends below an announced entry that its asker lacks.
    "REACH_REPEAT": ("rollback", "unreached"),
    # These guards are not needed for the other properties.
    "ACROSS_CHANGE,FOLLOWERS_MAY_COMMIT_CHANGES": ("three-to-four", "nothing"),
    "CATCHING_UP_COUNTS": ("rollback", "nothing"),
}


def check(spin: str, settings: dict[str, int], expected: str, trail: bool) -> bool:
    """Searches all states, prints the result, and returns whether it is the expected one."""
    unset = dict.fromkeys(["ROLLBACKS", "FOLLOWERS_SYNC_LATER", *",".join(VARIANTS).split(",")], 0)
    lines = [f"#define {name} {value}\n" for name, value in (unset | settings).items()]
    with tempfile.TemporaryDirectory() as folder:

        def run(*command: str) -> str:
            done = subprocess.run(command, cwd=folder, check=False, text=True, stdout=subprocess.PIPE)
            if done.returncode != 0:
                sys.exit(f"{command[0]} failed:\n{done.stdout}")
            return done.stdout

        pathlib.Path(folder, "main.pml").write_text(
            "".join(lines) + f'#include "{ROOT}/tests/simulation/model/shortcuts.pml"\n'
        )
        run(spin, "-a", "main.pml")
        level = "-O1" if expected == "nothing" else "-O0"
        run("gcc", level, "-w", "-DSAFETY", "-DNOREDUCE", "-DNOFAIR", "-DMEMLIM=1024", "-o", "pan", "pan.c")
        # -E: a run may end anywhere. -b: reaching the depth limit is an error.
        output = run("./pan", "-E", "-b", "-n", "-w22")
        violated = re.search(r"assertion violated (\w+)", output)
        states = re.search(r"(\d+) states, stored", output)
        if not states or not violated and ("errors: 0" not in output or "Search not completed" in output):
            sys.exit(f"the search is incomplete:\n{output}")
        found = violated[1] if violated else "nothing"
        is_expected = found in expected.split("|")
        print(f"{int(states[1]):>9,} states, violates {found}" + ("" if is_expected else f": FAILED, not {expected}"))
        if violated and (trail or not is_expected):
            print(run(spin, "-t", "-p", "main.pml"))
        return is_expected


def main() -> int:
    checks = {name: (bounds, "nothing") for name, bounds in BOUNDS.items()}
    for name, (bounds, expected) in VARIANTS.items():
        checks[name] = (BOUNDS[bounds] | dict.fromkeys(name.split(","), 1), expected)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=checks, metavar="CHECK", help="some of: %(choices)s")
    parser.add_argument("--trail", action="store_true", help="also print the expected counterexamples")
    arguments = parser.parse_args()
    spin = subprocess.check_output([ROOT / "scripts/install/debian", "spin"], text=True).strip()
    passed = True
    for name in arguments.only or checks:
        print(f"{name:<44}", end="", flush=True)
        passed &= check(spin, *checks[name], arguments.trail)
    return 0 if passed else 1
