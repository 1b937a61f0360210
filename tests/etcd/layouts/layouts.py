"""Starts the last release and this one on the same generated data directories, and compares which member each serves.

  scripts/test/system exec layouts                  cases with every pair of the factors in tests/etcd/layouts/cases.py
  scripts/test/system exec layouts --cases 2000     fewer cases, or further random ones
  scripts/test/system exec layouts --case '[...]'   one case, as a report prints it
  scripts/test/system exec layouts --keep DIR       keeps the original directories and the results of the last release for the next run

It fails if the last release serves a member with data and this one does anything else, if only this one serves an empty cluster,
or if its second start serves something else than its first. It prints all other differences. It needs root.
"""

import argparse
import collections
import contextlib
import functools
import hashlib
import json
import multiprocessing
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

from tests.common.suite import ROOT, finish, skip
from tests.etcd.layouts.cases import Case, choose
from tests.etcd.layouts.holdings import (
    AWAITS_REPAIR,
    HOLDINGS,
    MARK,
    NAME,
    ORIGINALS,
    PEERS,
    SOURCES,
    Place,
    make_originals,
    peers,
    source,
    unpack_fixtures,
)
from tests.etcd.layouts.sandbox import (
    ETCD,
    NEW,
    READY,
    RELEASED,
    WORK,
    Server,
    copy,
    enter,
    keys,
    put,
    run,
    started,
    variables,
)

Result = TypeVar("Result")
HERE = Path(__file__).resolve().parent
# The key that the first start of a case writes, and the second must have.
WRITTEN = "written"
# A process that logs one of these needs another machine.
WAITS = ["waiting for a source of --replica-of", "waiting for the cluster"]
MISREAD = re.compile(r"these settings do not open the member .* pass `(.*?)`")
# Cases that have found a fault, which a sample may miss.
FIXED = [
    Case(image="Cairn's volume", from_snapshot="yes", subject="failed start"),
    Case(
        "variable", "/srv/data", "Cairn's volume", spot="at Bitnami's data", subject="released", rival="empty member/"
    ),
    Case(image="Cairn's volume", spot="at etcd's image", subject="released", rival="empty member/"),
]


class Outcome(NamedTuple):
    # "serves", "serves an empty cluster", "refuses", "waits" or "fails"
    verb: str
    member: str = ""
    database: str = ""
    wal: str = ""
    reason: str = ""

    def __str__(self) -> str:
        where = f"from {self.database}, WAL in {self.wal}" if self.database else self.reason
        return " ".join(filter(None, [self.verb, self.member, where and f"({where})"]))


EMPTY = "serves an empty cluster"


def last_words(server: Server) -> str:
    line = server.lines[-1] if server.lines else ""
    with contextlib.suppress(ValueError):
        fields = json.loads(line)
        return str(fields.get("error") or fields["msg"])
    return line


def observe(
    command: Sequence[str | Path],
    cwd: str | Path = "/",
    environment: Mapping[str, str] | None = None,
    must_have_written: bool = False,
    on_repair: Callable[[], object] = lambda: None,
) -> Outcome:
    """Starts a server, sees what it serves, writes a key, and stops it."""
    with started(command, cwd, environment) as server:
        try:
            event = server.wait_for(READY, AWAITS_REPAIR, *WAITS)
            if event == AWAITS_REPAIR:
                on_repair()
                event = server.wait_for(READY)
            if event is None:
                return Outcome("refuses" if server.child.returncode in (1, 2) else "fails", reason=last_words(server))
            if event != READY:
                return Outcome("waits", reason=event)
            found = keys()
            where = server.directory_of("/cairn.redb", "/snap/db"), server.directory_of(".wal")
            # A repaired member is a learner at first, and takes no write.
            if f"{NAME}repaired" not in found:
                if must_have_written and WRITTEN not in found:
                    return Outcome("fails", reason=f"it serves {where[0]} without the write of the start before")
                put(WRITTEN)
            server.stop()
        except (OSError, RuntimeError, subprocess.TimeoutExpired) as error:
            return Outcome("fails", reason=str(error))
    found = [key for key in found if key != WRITTEN]
    if not found:
        return Outcome(EMPTY, "", *where)
    # The fixtures have no key of this suite, and differ in their keys.
    names = [key.removeprefix(NAME) for key in found if key.startswith(NAME)]
    return Outcome("serves", "+".join(names) or f"{len(found)} keys up to {found[-1]}", *where)


def starts(program: Path, count: int, case: Case) -> list[Outcome]:
    case.build()
    arguments, environment, file = case.line()
    outcomes: list[Outcome] = []
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start_peers() -> None:
            """They start only on demand, since they would disturb any other member at that address."""
            for name in list(PEERS)[1:]:
                copy(ORIGINALS / name, Path("/peers", name))
            stack.enter_context(peers(Path("/peers")))

        if case.is_replica:
            copy(ORIGINALS / SOURCES[case.subject], Path("/source"))
            stack.enter_context(source(Path("/source")))
        for _ in range(count):
            if outcomes and outcomes[-1].verb == "fails":
                return outcomes * count
            has_served = bool(outcomes and outcomes[-1].database)
            outcome = observe([program, *arguments], case.cwd, environment, has_served, start_peers)
            # The flags in the refusal of a misread line must open the member that the last release serves with that line.
            if case.may_be_misread and (advice := MISREAD.match(outcome.reason)):
                arguments = advice[1].split()
                environment = {name: value for name, value in environment.items() if not name.endswith("_DIR")}
                environment |= variables({key: value for key, value in file.items() if not key.endswith("-dir")})
                outcome = observe([program, *arguments], case.cwd, environment, has_served, start_peers)
            outcomes.append(outcome)
    return outcomes


def fault(case: Case, released: Outcome, first: Outcome, second: Outcome) -> str:
    """The rule that these outcomes break, if any."""
    if "fails" in (first.verb, second.verb) and released.verb != "fails":
        return "a start crashes, hangs or loses a write"
    if released.verb == "serves" and first != released:
        return "the member of the last release is not served"
    if first.verb == EMPTY and released.verb != EMPTY:
        return "only this release serves an empty cluster"
    # Once one member writes to the directory of another's WAL, that one looks complete too. So do the
    # databases that failed starts have left in further places.
    has_leftovers = case.rest == "failed start" and second.reason.startswith("there is data in both")
    has_other_database = case.places_with_data == 2 or has_leftovers
    shares_wal = has_other_database and case.wal != "inside" and second.verb == "refuses"
    if second != first and (first.database or second.verb == EMPTY) and not shares_wal:
        return "the second start differs from the first"
    return ""


def difference(case: Case, released: Outcome, first: Outcome, second: Outcome) -> str:
    """The kind of a difference that breaks no rule, if any."""

    def kind(outcome: Outcome) -> str:
        words = re.sub(r"\S*/\S*|\S*\.etcd\S*", "PATH", outcome.reason).split()
        return outcome.verb + (f' "{" ".join(words[:12])}"' if words else "")

    if released.database and first.verb == released.verb and first != released:
        return f"{kind(released)} -> the same in another directory"
    if kind(released) != kind(first):
        is_one_of_two = first.verb == "serves" and case.places_with_data == 2 and "unrelated" not in case.spot
        return f"{kind(released)} -> {kind(first)}" + " one of two places with data" * is_one_of_two
    return f"{kind(first)}, and at the second start {kind(second)}" if first.verb != second.verb else ""


def require(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise RuntimeError(f"{what}: {found}, instead of {wanted}")


def trial() -> Outcome:
    """A first start without flags in the root directory, which marks its member."""
    with started([NEW]) as server:
        server.expect()
        put(f"{NAME}trial")
        server.stop()
    require(Path("/default.etcd", MARK).exists(), True, "the mark exists after a first start")
    return served("trial", "/default.etcd")


def served(member: str, root: str) -> Outcome:
    return Outcome("serves" if member else EMPTY, member, f"{root}/member", f"{root}/member/wal")


def a_trial_does_not_replace_the_named_directory(holding: str, member: str, is_rolled_back: bool) -> None:
    tried = trial()
    if is_rolled_back:
        require(observe([RELEASED]), tried, "the last release on the marked member")
        require(Path("/default.etcd", MARK).exists(), True, "the mark exists after the rollback")
    HOLDINGS[holding](Place(Path("/var/lib/etcd"), "subject"))
    for is_second in (False, True):
        outcome = observe([NEW, "--data-dir=/var/lib/etcd"], must_have_written=is_second)
        require(outcome, served(member, "/var/lib/etcd"), "the start with --data-dir")
    require(observe([NEW]), tried, "the start without flags")


def a_rehearsal_does_not_replace_the_named_directory() -> None:
    with started([NEW]) as server:
        server.expect()
        put(f"{NAME}saved")
        run(NEW, "ctl", "snapshot", "save", "/saved.db")
    shutil.rmtree("/default.etcd")
    run(NEW, "snapshot", "restore", "/saved.db", "--data-dir=/default.etcd")
    for is_second in (False, True):
        outcome = observe([NEW, "--data-dir=/var/lib/etcd"], must_have_written=is_second)
        require(outcome, served("", "/var/lib/etcd"), "the start with --data-dir")
    require(observe([NEW]), served("saved", "/default.etcd"), "the start without flags")


def etcd_serves_an_export(flag: str, root: str) -> None:
    trial()
    run(NEW, "migrate", "export", "--data-dir=/default.etcd", flag)
    wanted = served("trial", root)
    require(observe([ETCD, f"--data-dir={root}"]), wanted._replace(database=f"{root}/member/snap"), "etcd")
    require(observe([NEW, f"--data-dir={root}"], must_have_written=True), wanted, "the takeover of the export")


MARKED: dict[str, Callable[[], None]] = {
    **{
        f"a trial{', also after a rollback,' * is_rolled_back} does not replace a named directory ({holding})": (
            functools.partial(a_trial_does_not_replace_the_named_directory, holding, member, is_rolled_back)
        )
        for holding, member in [("absent", ""), ("released", "released-subject"), ("etcd", "etcd-subject")]
        for is_rolled_back in (False, True)
    },
    "a rehearsed restore does not replace a named directory": a_rehearsal_does_not_replace_the_named_directory,
    "etcd serves a marked member's export in place": functools.partial(
        etcd_serves_an_export, "--in-place", "/default.etcd"
    ),
    "etcd serves a marked member's export to another directory": functools.partial(
        etcd_serves_an_export, "--to=/exported", "/exported"
    ),
}


def in_sandbox(work: Path, action: Callable[[], Result], is_writable: bool = False) -> Result:
    enter(work, is_writable)
    return action()


def prepare(work: Path, programs: Mapping[Path, Path]) -> bool:
    """Copies the programs. Returns whether what an earlier run has kept is of the same sources and references."""
    digest = hashlib.sha256()
    for path in [programs[RELEASED], programs[ETCD], *sorted(HERE.glob("*.py"))]:
        digest.update(path.read_bytes())
    for inner, outer in programs.items():
        (work / inner.relative_to(WORK)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(outer, work / inner.relative_to(WORK))
    stamp, results = work / "stamp", work / "results"
    is_current = stamp.exists() and stamp.read_text() == digest.hexdigest() and results.exists()
    if not is_current:
        results.unlink(missing_ok=True)
        shutil.rmtree(work / ORIGINALS.name, ignore_errors=True)
        unpack_fixtures(ROOT, work / ORIGINALS.name)
        stamp.write_text(digest.hexdigest())
    return is_current


def report(title: str, case: Case, outcomes: Sequence[Outcome]) -> None:
    shown = [f"{name} {outcome}" for name, outcome in zip(["last:  ", "this:  ", "again: "], outcomes, strict=True)]
    lines = [*case.described().splitlines(), *shown[: 2 if outcomes[1] == outcomes[2] else 3]]
    print("\n    ".join([title, *lines]), flush=True)


def compare(work: Path, cases: Sequence[Case], jobs: int, is_current: bool) -> int:
    """Returns the number of failures."""
    failures, verbs = 0, collections.Counter[str]()
    differences = collections.defaultdict[str, list[tuple[Case, list[Outcome]]]](list)
    # A process cannot leave its sandbox, so each has one task.
    with multiprocessing.get_context("fork").Pool(jobs, maxtasksperchild=1) as pool:
        if not is_current:
            pool.apply(in_sandbox, (work, make_originals, True))
        with (work / "results").open("a+") as results:
            results.seek(0)
            known = {Case(*case): Outcome(*outcome) for case, outcome in map(json.loads, results)}
            sandboxed = functools.partial(in_sandbox, work)
            tasks = [
                functools.partial(starts, program, count, case)
                for case in cases
                for program, count in [(RELEASED, 1), (NEW, 2)][case in known :]
            ]
            done = pool.imap(sandboxed, tasks)
            for case in cases:
                released = known.get(case) or next(done)[0]
                if case not in known and released.verb != "fails":
                    print(json.dumps([case, released]), file=results, flush=True)
                outcomes = [released, *next(done)]
                verbs[released.verb] += 1
                if rule := fault(case, *outcomes):
                    failures += 1
                    report(f"FAILED: {rule}", case, outcomes)
                elif kind := difference(case, *outcomes):
                    differences[kind].append((case, outcomes))
        for name, action in MARKED.items():
            try:
                pool.apply(in_sandbox, (work, action))
                print(f"ok: {name}", flush=True)
            except (OSError, RuntimeError) as error:
                failures += 1
                print(f"FAILED: {name}\n    {error}", flush=True)
    for kind, examples in sorted(differences.items(), key=lambda item: -len(item[1])):
        report(f"{len(examples)} times: {kind}", *examples[0])
    counts = ", ".join(f"{verb} in {count}" for verb, count in verbs.most_common())
    print(f"{len(cases)} layouts and {len(MARKED)} cases of the mark, {failures} failed. The last release {counts}.")
    if len(cases) >= 50 and verbs["serves"] < len(cases) / 5:
        print("FAILED: the last release serves too few members for a comparison")
        failures += 1
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("--binary", "--released", "--etcd"):
        parser.add_argument(name, type=Path, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int)
    parser.add_argument("--case", action="append", type=lambda text: Case(*json.loads(text)))
    parser.add_argument("--keep", type=Path)
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    options = parser.parse_args()
    if subprocess.run(["unshare", "--mount", "--net", "true"], check=False).returncode != 0:
        skip("mount and network namespaces need root")
        finish()
    cases = options.case or [*FIXED, *choose(options.seed, options.cases)]
    with tempfile.TemporaryDirectory(prefix="cairn-layouts-") as temporary:
        work = (options.keep or Path(temporary)).resolve()
        is_current = prepare(work, {NEW: options.binary, RELEASED: options.released, ETCD: options.etcd})
        failures = compare(work, cases, options.jobs, is_current)
    finish(failures > 0)
