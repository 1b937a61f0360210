"""Runs etcd's own black-box suites (tests/common, tests/e2e and tests/robustness of 3.7.4) on Cairn, and compares what fails
and what is skipped with tests/etcd/conformance/suites.txt.

  scripts/test/etcd-suites                       all of them
  scripts/test/etcd-suites common e2e            these suites
  scripts/test/etcd-suites e2e --run 'TestCtl'   the tests whose names match
  scripts/test/etcd-suites robustness --rounds 5 the scenarios five times each
  scripts/test/etcd-suites --tools cairn         with Cairn's etcdctl and etcdutl in place of etcd's
  scripts/test/etcd-suites --server PATH         any server with etcd's flags, such as etcd itself

The suites come from Go's module proxy, pinned by tests/etcd/etcd_suites/module/go.sum. Needs Go, curl, iproute2 and root: each test runs
in network and process namespaces of its own, so its ports are always free and nothing outlives it. Cairn is built with its
failpoints. The output of a test that failed stays in target/etcd-suites.
"""

import argparse
import concurrent.futures
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.common.suite import CACHE, ROOT, TARGET

MODULE = ROOT / "tests/etcd/etcd_suites/module"
RULES = ROOT / "tests/etcd/conformance/suites.txt"
LOGS = TARGET / "etcd-suites"
SUITES = ("common", "e2e", "robustness")
# The release before, for clusters of two versions.
LAST_RELEASE = "3.6.17"
# The tests of `robustness`, one by one: a scenario that panics would end those behind it.
TRAFFIC = ("EtcdHighTraffic", "EtcdTrafficDeleteLeases", "KubernetesHighTraffic", "KubernetesLowTraffic")
ISSUES = (13766, 14370, 14685, 15220, 15271, 17529, 17780, 18089, 19179, 20221)
SCENARIOS = [
    *(f"TestRobustnessExploratory/{traffic}/ClusterOfSize{size}" for traffic in TRAFFIC for size in (1, 3)),
    *(f"TestRobustnessRegression/Issue{issue}" for issue in ISSUES),
]
# Seconds for one test. Those of `robustness` search for an order of all requests that explains the answers.
TIMEOUTS = {"common": 400, "e2e": 400, "robustness": 1800}


class Case(NamedTuple):
    """A test or a subtest, and how it ended: PASS, FAIL or SKIP."""

    name: str
    outcome: str


class Rule:
    """A line of suites.txt."""

    def __init__(self, line: str) -> None:
        self.kind, self.suite, self.pattern, self.reason = (word.strip() for word in line.split("|", 3))
        if self.kind not in ("other", "hangs", "skips", "varies", "alone"):
            sys.exit(f"{RULES}: no such kind: {line}")
        self.name = re.compile(re.escape(self.pattern).replace(r"\*", ".*"))
        self.used = False

    def says(self, kind: str, suite: str, test: str) -> bool:
        if self.kind != kind or suite != self.suite or not self.name.fullmatch(test):
            return False
        self.used = True
        return True

    def allows(self, suite: str, case: Case) -> bool:
        outcomes = {"other": ["FAIL"], "skips": ["SKIP"], "varies": ["FAIL", "SKIP"]}.get(self.kind, [])
        if suite != self.suite or case.outcome not in outcomes or not self.name.fullmatch(case.name):
            return False
        self.used = True
        return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suite", nargs="*", help="common, e2e or robustness")
    parser.add_argument("--run", default="", help="a regular expression that the names of the tests match")
    parser.add_argument("--rounds", type=int, default=1, help="how often each test runs")
    parser.add_argument("--jobs", type=int, default=2, help="how many tests run at once")
    parser.add_argument("--tools", choices=("etcd", "cairn"), default="etcd", help="whose etcdctl and etcdutl")
    parser.add_argument("--server", type=pathlib.Path, help="the server; without it, Cairn is built")
    parser.add_argument("--install", action="store_true", help="only build the suites and target/etcd-suites/cairn")
    options = parser.parse_args()
    if unknown := set(options.suite) - set(SUITES):
        parser.error(f"no such suite: {', '.join(unknown)}")
    if os.geteuid() != 0 or not all(map(shutil.which, ("go", "curl", "ip", "unshare"))):
        sys.exit("etcd-suites: needs root, go, curl, ip and unshare")
    rules = [Rule(line) for line in RULES.read_text().splitlines() if line and not line.startswith("#")]
    fixtures, binaries = build_suites(options.suite or SUITES)
    if options.install:
        LOGS.mkdir(parents=True, exist_ok=True)
        build_cairn(LOGS)
        return
    with tempfile.TemporaryDirectory(prefix="cairn-suites-") as directory:
        programs = pathlib.Path(directory)
        provide_programs(programs, options.server or build_cairn(programs), options.tools)
        as_expected = [
            run_suite(suite, binaries / f"{suite}.test", fixtures, programs, rules, options)
            for suite in options.suite or SUITES
        ]
    sys.exit(0 if all(as_expected) else 1)


def build_suites(suites: Sequence[str]) -> tuple[pathlib.Path, pathlib.Path]:
    """The files that the tests read, and the directory of their programs."""
    environment = {**os.environ, "CGO_ENABLED": "0", "GOFLAGS": "-tags=e2e", "GOWORK": "off"}
    find = ["go", "list", "-m", "-f", "{{.Dir}}", "go.etcd.io/etcd/tests/v3"]
    subprocess.run(["go", "mod", "download", "go.etcd.io/etcd/tests/v3"], cwd=MODULE, env=environment, check=True)
    source = subprocess.run(find, cwd=MODULE, env=environment, check=True, capture_output=True, text=True).stdout
    binaries = CACHE / "etcd-suites"
    binaries.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="cairn-suites-") as module:
        shutil.copytree(MODULE, module, dirs_exist_ok=True)
        copy = shutil.copytree(source.strip(), pathlib.Path(module) / "tests")
        ignore_lease_checkpoints(copy)
        draw_only_faults_that_happen(copy)
        replace = ["go", "mod", "edit", "-replace", "go.etcd.io/etcd/tests/v3=./tests"]
        subprocess.run(replace, cwd=module, env=environment, check=True)
        for suite in suites:
            package = f"go.etcd.io/etcd/tests/v3/{suite}"
            command = ["go", "test", "-c", "-vet=off", "-trimpath", "-o", str(binaries / f"{suite}.test"), package]
            subprocess.run(command, cwd=module, env=environment, check=True)
    return pathlib.Path(source.strip()) / "fixtures", binaries


def ignore_lease_checkpoints(source: pathlib.Path) -> None:
    """`robustness` reads the WAL before it checks a history, and panics at a lease checkpoint, which etcd writes only with
    a feature gate. Checkpoints change no key, so they join the entries that it ignores."""
    reader = source / "robustness/report/wal.go"
    before, ignored, after = reader.read_text().partition("case raftReq.ClusterVersionSet != nil")
    assert ignored, f"{reader} has changed"
    reader.write_text(f"{before}{ignored}, raftReq.LeaseCheckpoint != nil{after}")


def draw_only_faults_that_happen(source: pathlib.Path) -> None:
    """`robustness` draws a fault for each scenario. Seven of them block a follower's incoming connections, and wait until it needs
    a snapshot. Cairn's follower stays current over its own connections, so they would time out without having injected anything."""
    faults = source / "robustness/failpoint/failpoint.go"
    text, count = re.subn(r"\b(\w+Snap(shot|Panic)|RaftAfterWALReleasePanic),", "", faults.read_text())
    assert count == 7, f"{faults} has changed"
    faults.write_text(text)


def build_cairn(directory: pathlib.Path) -> pathlib.Path:
    """A copy, since the next build replaces the binary by one without failpoints."""
    build = ["cargo", "build", "--quiet", "--workspace", "--bin", "cairn", "--features", "cairn/failpoints"]
    # With a test target, Cargo selects the features of `cargo test --workspace`, so no dependency is built again.
    subprocess.run([*build, "--locked", "--test", "smoke"], cwd=ROOT, check=True)
    return pathlib.Path(shutil.copy(TARGET / "debug" / "cairn", directory / "cairn"))


def provide_programs(directory: pathlib.Path, server: pathlib.Path, tools: str) -> None:
    """Puts everything where `--bin-dir` has the suites look for it."""

    def installed(*version: str) -> pathlib.Path:
        install = [str(ROOT / "scripts/install/etcd"), *version]
        return pathlib.Path(subprocess.run(install, check=True, stdout=subprocess.PIPE, text=True).stdout.strip())

    (directory / "etcd").symlink_to(server.resolve())
    (directory / "etcd-last-release").symlink_to(installed(LAST_RELEASE) / "etcd")
    for tool in ("etcdctl", "etcdutl"):
        (directory / tool).symlink_to(server.resolve() if tools == "cairn" else installed() / tool)


def run_suite(
    suite: str,
    binary: pathlib.Path,
    fixtures: pathlib.Path,
    programs: pathlib.Path,
    rules: list[Rule],
    options: argparse.Namespace,
) -> bool:
    """Prints the sums; true if everything ended as the rules say."""
    shutil.rmtree(LOGS / suite, ignore_errors=True)
    (LOGS / suite).mkdir(parents=True)
    tests = [name for name in list_tests(suite, binary, fixtures) if re.search(options.run, name)]
    count: int = len(tests) * options.rounds
    names = [name for name in tests if not any(rule.says("hangs", suite, name) for rule in rules)] * options.rounds
    sums = {"passed": 0, "as listed": count - len(names), "NOT AS LISTED": 0}
    cases = {"PASS": 0, "SKIP": 0, "FAIL": 0}
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        runs: list[concurrent.futures.Future[tuple[str, float, list[Case]]]] = []
        alone = {name for name in names if any(rule.says("alone", suite, name) for rule in rules)}
        for number, name in enumerate(sorted(names, key=lambda name: name not in alone)):
            runs.append(pool.submit(run_test, suite, name, binary, fixtures, programs, number))
            if name in alone:
                concurrent.futures.wait(runs)
        for run in concurrent.futures.as_completed(runs):
            name, seconds, ended = run.result()
            for case in ended:
                cases[case.outcome] += 1
            odd = [case for case in ended if case.outcome != "PASS"]
            unlisted = [case for case in odd if not any(rule.allows(suite, case) for rule in rules)]
            sums["NOT AS LISTED" if unlisted else "as listed" if odd else "passed"] += 1
            for case in unlisted:
                print(f"{suite}: {case.outcome} {case.name} ({name} took {seconds:.0f} s)", flush=True)
    if not options.run and options.server is None:
        for rule in rules:
            if rule.suite == suite and rule.kind != "varies" and not rule.used:
                print(f"{suite}: listed, but did not occur: {rule.pattern}")
    print(
        f"{suite}: {count} tests: {', '.join(f'{ended} {how}' for how, ended in sums.items())};",
        f"{cases['PASS']} cases passed, {cases['FAIL']} failed, {cases['SKIP']} were skipped",
        flush=True,
    )
    return sums["NOT AS LISTED"] == 0


def list_tests(suite: str, binary: pathlib.Path, fixtures: pathlib.Path) -> list[str]:
    if suite == "robustness":
        return SCENARIOS
    with tempfile.TemporaryDirectory() as directory:
        # Even a list of names is only given beside the fixtures.
        tests = pathlib.Path(directory)
        (tests / "fixtures").symlink_to(fixtures)
        (tests / suite).mkdir()
        command = [str(binary), "-test.list", "^Test"]
        listed = subprocess.run(command, cwd=tests / suite, check=True, capture_output=True, text=True).stdout
    return [name for name in listed.split() if name.startswith("Test")]


def run_test(
    suite: str, name: str, binary: pathlib.Path, fixtures: pathlib.Path, programs: pathlib.Path, number: int
) -> tuple[str, float, list[Case]]:
    """Runs one test; its name, the seconds that it took, and its cases."""
    log, began = LOGS / suite / f"{name.replace('/', '-')}-{number}.log", time.monotonic()
    with tempfile.TemporaryDirectory(prefix="cairn-suites-") as directory, open(log, "wb") as output:
        tests = pathlib.Path(directory)
        (tests / "fixtures").symlink_to(fixtures)
        for place in (suite, "tmp", "results"):
            (tests / place).mkdir()
        environment = {
            **os.environ,
            "EXPECT_DEBUG": "true",
            "RESULTS_DIR": str(tests / "results"),
            "TMPDIR": str(tests / "tmp"),
        }
        inside = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # Connections keep away from the ports that servers listen at.
        prepare = "ip link set lo up && echo 53000 65535 > /proc/sys/net/ipv4/ip_local_port_range"
        command = [
            str(binary),
            "-test.v",
            f"-test.run=^{name}$",
            f"-test.timeout={TIMEOUTS[suite]}s",
            f"--bin-dir={programs}",
        ]
        done = subprocess.run(
            [*inside, "sh", "-c", f'{prepare} && exec "$@"', "sh", *command],
            cwd=tests / suite,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            check=False,
        )
    ended = list(leaves(log.read_text(errors="replace"), name, done.returncode))
    if all(case.outcome != "FAIL" for case in ended):
        log.unlink()
    return name, time.monotonic() - began, ended


def leaves(log: str, test: str, status: int) -> Iterator[Case]:
    """The subtests that have none themselves, and what failed although all its subtests passed."""
    outcomes = {name: outcome for outcome, name in re.findall(r"--- (PASS|FAIL|SKIP): (Test\S*) \(", log)}
    if status != 0 and test not in outcomes:
        # It panicked or ran too long. (One that passed may end with an error, too, if a server was not gone at once.)
        outcomes[test] = "FAIL"
    for name, outcome in outcomes.items():
        below = [outcomes[other] for other in outcomes if other.startswith(f"{name}/")]
        if not below or (outcome == "FAIL" and "FAIL" not in below):
            yield Case(name, outcome)
    if re.search(r"Linearization illegal|(Watch|Serializable) validation failed", log):
        # No rule matches this name: a scenario may be listed for its faults, but never for a wrong history.
        yield Case(f"the history of {test}", "FAIL")
