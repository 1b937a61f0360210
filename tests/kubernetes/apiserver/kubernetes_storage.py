"""Runs Kubernetes' own storage tests, of the Go module k8s.io/apiserver, against one member and against a follower of three.

  scripts/test/system exec kubernetes-storage                          all packages, against target/release/cairn or what CAIRN_BIN names
  scripts/test/system exec kubernetes-storage etcd3 --members 3        this package, against three members
  scripts/test/system exec kubernetes-storage cacher --run TestWatch   the tests whose names match
  scripts/test/system exec kubernetes-storage --binary PATH            any server with etcd's flags, such as etcd itself

The module comes from Go's module proxy. Needs Go, iproute2 and root: each package runs in network and process namespaces of its
own. The output stays in target/kubernetes-storage until the next run with that number of members.
"""

import argparse
import concurrent.futures
import hashlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from typing import NamedTuple

from tests.common import suite
from tests.common.suite import CACHE, ROOT, TARGET

MODULE = "k8s.io/apiserver@v0.37.2"
# The module's own go.sum pins its dependencies.
MODULE_SUM = "h1:9Jq73PeHAA0RThpW7ou6lBcO2+SxLcPrAgleONSMUNQ="
MEMBERS = ROOT / "tests/kubernetes/apiserver/members.go"
LOGS = TARGET / "kubernetes-storage"
# The longest is first.
PACKAGES = {
    "cacher": "pkg/storage/cacher",
    "etcd3": "pkg/storage/etcd3",
    "registry": "pkg/registry/generic/registry",
    "factory": "pkg/storage/storagebackend/factory",
}


class Excuse(NamedTuple):
    """A known failure. It is accepted only if its whole test then passes alone, within `attempts` and with these flags."""

    package: str
    pattern: str
    # What the failure prints.
    message: str
    attempts: int
    flags: str = ""


EXCUSES = [
    # It allows 100 ms for each compaction, which three busy members of etcd also exceed.
    Excuse("etcd3", "TestCompact", "No waiters", 5),
    # It expects that the cache has not yet heard of a later revision.
    Excuse(
        "cacher",
        r"TestLists/ListFromCacheSnapshot=\w+/ConsistentList/Non-consistent_request_after_consistent_read",
        "Not equal",
        1,
        "--feature-gates=WatchProgressBursts=false",
    ),
]


class Job(NamedTuple):
    """A package of tests, and what it runs against."""

    package: str
    members: int
    server: pathlib.Path
    program: pathlib.Path
    folder: pathlib.Path

    def __str__(self) -> str:
        return f"{self.package}, {self.members} member{'s' * (self.members > 1)}"

    def log(self, suffix: str = "") -> pathlib.Path:
        return LOGS / str(self.members) / f"{self.package}{suffix}.log"

    def run(self, pattern: str, flags: str = "", log_suffix: str = "") -> dict[str, str]:
        """The outcome of each test and subtest: PASS, FAIL or SKIP."""
        log = self.log(log_suffix)
        inside = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # Connections keep away from the ports that members.go assigns.
        prepare = "ip link set lo up && echo 32768 65535 > /proc/sys/net/ipv4/ip_local_port_range"
        command = [str(self.program), "-test.v", f"-test.run={pattern}", "-test.timeout=30m"]
        variables = {"CAIRN_BIN": str(self.server), "CAIRN_TEST_MEMBERS": str(self.members), "CAIRN_TEST_FLAGS": flags}
        with tempfile.TemporaryDirectory(prefix="cairn-storage-") as temporary, log.open("wb") as output:
            done = subprocess.run(
                [*inside, "sh", "-c", f'{prepare} && exec "$@"', "sh", *command],
                cwd=self.folder,
                env={**os.environ, **variables, "TMPDIR": temporary},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                check=False,
            )
        text = log.read_text(errors="replace")
        outcomes = {name: outcome for outcome, name in re.findall(r"--- (PASS|FAIL|SKIP): (Test\S*) \(", text)}
        # After a panic or a timeout, the verdict is missing, and so are the remaining tests.
        has_verdict = re.search(r"^(PASS|FAIL)$", text, re.MULTILINE)
        if not has_verdict or (done.returncode != 0 and "FAIL" not in outcomes.values()):
            outcomes[f"the program, which exited with {done.returncode}"] = "FAIL"
        return outcomes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("package", nargs="*", help=", ".join(PACKAGES))
    parser.add_argument("--binary", type=pathlib.Path, default=os.environ.get("CAIRN_BIN") or TARGET / "release/cairn")
    parser.add_argument("--members", type=int, choices=(1, 3), help="only this size of cluster")
    parser.add_argument("--run", default="", help="a pattern of `go test -run`")
    parser.add_argument("--jobs", type=int, default=4, help="how many packages run at once")
    parser.add_argument("--install", action="store_true", help="only build the tests")
    options = parser.parse_args()
    if unknown := set(options.package) - set(PACKAGES):
        parser.error(f"no such package: {', '.join(unknown)}")
    if not options.install and (os.geteuid() != 0 or not all(map(shutil.which, ("go", "ip", "unshare")))):
        suite.skip("Kubernetes' storage tests need root, go, ip and unshare")
        suite.finish()
    source = download()
    programs = build(source)
    if options.install:
        return
    server = options.binary.resolve(strict=True)
    sizes = [options.members] if options.members else [3, 1]
    for size in sizes:
        shutil.rmtree(LOGS / str(size), ignore_errors=True)
        (LOGS / str(size)).mkdir(parents=True)
    jobs = [
        Job(package, size, server, programs / f"{package}.test", source / PACKAGES[package])
        for package in options.package or PACKAGES
        for size in sizes
    ]
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda job: job.run(options.run), jobs))
    passed = failed = 0
    for job, outcomes in zip(jobs, results, strict=True):
        passed += list(outcomes.values()).count("PASS")
        failed += report(job, outcomes)
    print(f"{passed} passed, {failed} failed")
    suite.finish(failed > 0 or passed == 0)


def download() -> pathlib.Path:
    """The module's folder in Go's cache."""
    module = json.loads(suite.output("go", "mod", "download", "-json", MODULE))
    if module["Sum"] != MODULE_SUM:
        sys.exit(f"kubernetes-storage: {MODULE} has the sum {module['Sum']}, expected {MODULE_SUM}")
    return pathlib.Path(module["Dir"])


def build(source: pathlib.Path) -> pathlib.Path:
    """The folder of the packages' test programs."""
    digest = hashlib.sha256(MODULE_SUM.encode() + MEMBERS.read_bytes()).hexdigest()
    programs = CACHE / "kubernetes-storage" / digest[:16]
    missing = [package for package in PACKAGES if not (programs / f"{package}.test").exists()]
    if not missing:
        return programs
    programs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="cairn-storage-") as temporary:
        copy = shutil.copytree(source, pathlib.Path(temporary) / "apiserver")
        subprocess.run(["chmod", "-R", "u+w", copy], check=True)
        embedded = copy / "pkg/storage/etcd3/testserver/test_server.go"
        embedded.write_text(embedded.read_text().replace("func RunEtcd(", "func runEmbedded("))
        shutil.copy(MEMBERS, embedded.parent)
        for package in missing:
            # An interrupted build must leave no program in the cache.
            partial = programs / f"{package}.{os.getpid()}"
            command = ["go", "test", "-c", "-vet=off", "-trimpath", "-gcflags=all=-dwarf=false", "-o", str(partial)]
            environment = {**os.environ, "CGO_ENABLED": "0", "GOWORK": "off"}
            subprocess.run([*command, f"./{PACKAGES[package]}"], cwd=copy, env=environment, check=True)
            partial.rename(programs / f"{package}.test")
    return programs


def report(job: Job, outcomes: dict[str, str]) -> int:
    """Prints the failures and the sums. Returns the number of failures that have no excuse."""
    failures = {name for name, outcome in outcomes.items() if outcome == "FAIL"}
    excused = {name for excuse in EXCUSES if excuse.package == job.package for name in retry(job, excuse, failures)}
    for name in sorted(failures - excused):
        print(f"{job}: FAIL {name}")
    all_outcomes = list(outcomes.values())
    print(
        f"{job}: {all_outcomes.count('PASS')} passed, {len(failures - excused)} failed,",
        f"{len(excused)} passed only when repeated, {all_outcomes.count('SKIP')} skipped",
        flush=True,
    )
    return len(failures - excused)


def retry(job: Job, excuse: Excuse, failures: set[str]) -> set[str]:
    """The failures that the excuse accepts, and the tests that contain them."""
    known = {name for name in failures if re.fullmatch(excuse.pattern, name)}
    if not known or excuse.message not in job.log().read_text(errors="replace"):
        return set()
    test = excuse.pattern.partition("/")[0]
    for attempt in range(1, excuse.attempts + 1):
        outcomes = job.run(f"^{test}$", excuse.flags, f"-{test}-{attempt}")
        has_passed = "FAIL" not in outcomes.values() and all(outcomes.get(name) == "PASS" for name in known)
        how = f"with {excuse.flags}" if excuse.flags else f"in attempt {attempt}"
        print(f"{job}: {test} has failed; alone, it {'passes' if has_passed else 'fails'} {how}", flush=True)
        if has_passed:
            return {name for name in failures if any(f"{case}/".startswith(f"{name}/") for case in known)}
    return set()
