"""Every suite, with its tools, its short form for scripts/test/system, and its long form for scripts/soak.

A new script in this folder, a new target in tests/Cargo.toml and a new long Rust test each need a row: `selftest` checks that.
"""

import dataclasses
import os
import pathlib
import shutil
from collections.abc import Mapping, Sequence

ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache") / "cairn"


@dataclasses.dataclass(frozen=True)
class Tool:
    """Something that suites need, and the command that installs it."""

    installer: Sequence[str]
    # The variable in which tests find it, and where the installer puts it. A variable that is set already is kept.
    variable: str = ""
    path: pathlib.Path | None = None


@dataclasses.dataclass(frozen=True)
class Tests:
    """The Rust tests of a target whose names contain one of `filters`, or all."""

    target: str
    filters: Sequence[str] = ()
    # Selects the tests that are ignored for another reason than their needs, in place of the others.
    are_long: bool = False


@dataclasses.dataclass(frozen=True)
class Step:
    # A line of sh runs in the root of the repository, and counts as one test. It and the values of `variables` can use
    # CAIRN_BIN, CACHE, BUILT (the target directory), LOGS and the variables of the tools.
    # In the soak, SOAK_SEED is new in each round.
    action: str | Tests
    # About how long it lasts. Long steps start first, so that none runs alone at the end.
    minutes: float = 1
    # What it needs of the machine. A step with 0 runs beside all others.
    cores: float = 1
    # It tells the steps of a long form apart.
    name: str = ""
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Those that it needs beside the suite's.
    tools: Sequence[str] = ()
    # A target that its script builds. That is done beforehand, so that no compiler runs beside the tests.
    builds: str = ""
    # It depends on chance, so further rounds of the soak repeat it.
    repeats: bool = False
    # It has a fixed amount of work, and gets only the CPU time that others leave.
    yields: bool = False


@dataclasses.dataclass(frozen=True)
class Suite:
    tools: Sequence[str] = ()
    short: Step | None = None
    # Without one, the soak runs the short form.
    long: Sequence[Step] = ()


# The `cores` of a step that mostly waits, and of one that runs after the others, because it stalls the disk or measures time.
LIGHT = 0.6
ALONE = float("inf")

# One build for the steps that only compute. Cairn's crates keep the overflow checks of a test build.
OPTIMISED = """build --release --package=sim --package=server --package=backend --features=sim/planted
    --example=sim --test=server-tests --test=backend-tests
    --config=profile.release.overflow-checks=true --config=profile.release.package."*".overflow-checks=false"""
SIM = '"$BUILT/release/examples/sim"'
# Other versions of etcd that people move from.
OTHER_ETCDS = ["3.6.17", "3.8.0-alpha.0"]

TOOLS = {
    "etcd": Tool(["scripts/install/etcd"], "CAIRN_ETCD_BIN_DIR", CACHE / "etcd-3.7.5"),
    "etcd-3.5.1": Tool(["scripts/install/etcd", "3.5.1"], "CAIRN_CLUSTER_ETCD_BIN_DIR", CACHE / "etcd-3.5.1"),
    **{f"etcd-{version}": Tool(["scripts/install/etcd", version]) for version in OTHER_ETCDS},
    "prometheus": Tool(
        ["scripts/install/prometheus"],
        "CAIRN_PROMETHEUS",
        pathlib.Path(shutil.which("prometheus") or CACHE / "prometheus"),
    ),
    "promtool": Tool(["scripts/install/prometheus", "promtool"]),
    "actionlint": Tool(["scripts/install/actionlint"]),
    "compose": Tool(["scripts/install/compose"]),
    "helm": Tool(["scripts/install/helm"]),
    "kubernetes": Tool(["scripts/install/kubernetes"]),
    "stores": Tool(["scripts/install/stores"]),
    "versitygw": Tool(["scripts/install/stores", "versitygw"]),
    "chromium": Tool(["scripts/install/chromium"]),
    "playwright": Tool(["tests/console/install"]),
    "clients": Tool(["scripts/test/clients", "--install"]),
    "day": Tool(["scripts/test/day", "--install"]),
    "move": Tool(["scripts/test/move", "--install"]),
    "production": Tool(["scripts/test/production", "--install"]),
    "recipes": Tool(["scripts/test/recipes", "--install"]),
    "release": Tool(["scripts/install/release", "0.3.0"], "CAIRN_RELEASED_BIN", CACHE / "cairn-0.3.0/cairn"),
    "release-0.2.0": Tool(["scripts/install/release", "0.2.0"]),
    "older-release": Tool(["scripts/install/release", "0.1.0"], "CAIRN_OLDER_BIN", CACHE / "cairn-0.1.0/cairn"),
    "optimised": Tool(["cargo", *OPTIMISED.split(), "--locked"]),
    "etcd-suites": Tool(["scripts/test/etcd-suites", "--install"]),
    "fuzz": Tool(["scripts/test/fuzz", "--install"]),
}
# The tools behind the needs of Rust tests.
NEEDS = {"etcd": ["etcd", "etcd-3.5.1"], "prometheus": ["prometheus"], "root": [], "time": []}
RUST = [tool for tools in NEEDS.values() for tool in tools]

BINARY = '--binary "$CAIRN_BIN"'
HELM = '--helm "$(scripts/install/helm)"'
KUBERNETES = '--kubernetes "$(scripts/install/kubernetes)"'
BACKUPS = f'scripts/test/backups {BINARY} --stores "$CACHE/stores/bin"'
ETCD_SUITES = 'scripts/test/etcd-suites --server "$BUILT/etcd-suites/cairn"'
LINEARIZABILITY = 'scripts/test/linearizability "$LOGS/histories"'
# `cairn check linearizability`, with a second opinion. The histories stay only after a failure.
HISTORIES = 'out=$(mktemp -d) && scripts/test/histories "$out" --seconds 300 {} && rm -r "$out"'
# For a step that would keep the disk busy beside those that measure time.
IN_MEMORY = {"TMPDIR": "/dev/shm"}
THREE = {"CAIRN_TEST_MEMBERS": "3"}
CHAOS = {"CAIRN_TEST_CHAOS_TURNS": "200", "CAIRN_TEST_CHAOS_SEED": "$SOAK_SEED", "CAIRN_TEST_MOVES": "4"}
STORMS = {"CAIRN_TEST_REQUESTS_TURNS": "20", "CAIRN_TEST_REQUESTS_SEED": "$SOAK_SEED"}
# The other modules are about a lone member's directory, name or version, or about its connections alone.
OF_CLUSTERS = ["bad_input::", "expiry::", "extremes::", "forgers::", "kill::", "quota::", "settings::", "shutdown::"]
WITH_LAST_RELEASE = ["upgrade::", "a_tree_of_two_releases", "siblings_of_two"]

# fmt: off
SUITES = {
    "alerts": Suite(["promtool"], long=[
        Step('scripts/test/alerts "$(scripts/install/prometheus promtool)"', 0.5, LIGHT),
    ]),
    "backups": Suite(["stores"], Step(BACKUPS, 3), [Step(BACKUPS, 3, tools=["versitygw"])]),
    "benches": Suite(RUST, Step(Tests("benches"), 0.1, LIGHT)),
    "bit-flips": Suite(["optimised"], long=[
        Step(Tests("server-tests", ["bit_flips::"], are_long=True), 120, 0, "member",
             {"SEED": "$SOAK_SEED", **IN_MEMORY}, yields=True),
        Step(Tests("backend-tests", ["compression::"], are_long=True), 3, 1, "compressed"),
    ]),
    "chart": Suite(["helm"], Step('scripts/test/chart "$(scripts/install/helm)"', 0.5, LIGHT)),
    "client": Suite(RUST, Step(Tests("client"), 0.2, LIGHT), [Step(Tests("client"), 0.5, LIGHT, variables=THREE)]),
    "clients": Suite(["clients"], Step("scripts/test/clients", 0.1, LIGHT)),
    "cluster": Suite(RUST, Step(Tests("cluster"), 10), [
        Step(Tests("cluster"), 15, 1, "chaos", CHAOS, repeats=True),
        Step(Tests("cluster", ["a_member_with_a_damaged_store"], are_long=True), 2, LIGHT, "damage", repeats=True),
        Step(Tests("cluster", ["check_of_performance"], are_long=True), 1, ALONE, "check-perf"),
        Step(Tests("cluster", WITH_LAST_RELEASE, are_long=True), 2, LIGHT, "upgrade", tools=["release"]),
        # That release has no compression and no write rates, and replicas of it read only etcd's snapshots.
        Step(Tests("cluster", [*WITH_LAST_RELEASE, "compression::", "write_rates_wait"], are_long=True), 2, LIGHT,
             "release-0.2.0", {"CAIRN_RELEASED_BIN": "$CACHE/cairn-0.2.0/cairn"}, ["release-0.2.0"]),
        # That release has no tenants, and its members do not become replicas after a handover.
        Step(Tests("cluster", ["two_releases"], are_long=True), 2, LIGHT, "older-release",
             {"CAIRN_RELEASED_BIN": "$CAIRN_OLDER_BIN"}, ["older-release"]),
        *(Step(Tests("cluster", ["takeover::"]), 2, LIGHT, f"etcd-{version}",
               {"CAIRN_ETCD_BIN_DIR": f"$CACHE/etcd-{version}"}, [f"etcd-{version}"]) for version in OTHER_ETCDS),
    ]),
    "conformance": Suite(RUST, Step(Tests("conformance"), 1.5), [
        Step("scripts/test/conformance", 7, 2, "one", builds="--test=conformance"),
        Step("env -u CAIRN_CLUSTER_ETCD_BIN_DIR scripts/test/conformance --members 3", 5, 1, "three",
             builds="--test=conformance"),
    ]),
    "console": Suite(["chromium", "playwright"], Step("scripts/test/console", 4)),
    # The tests with needs of all test binaries that have no row.
    "crates": Suite(RUST, Step(Tests("crates"), 2.5, LIGHT)),
    "ctl": Suite(RUST, Step(Tests("ctl"))),
    "day": Suite(["etcd", "day"], Step("scripts/test/day"), [
        Step('scripts/test/day --pairs --seed "$SOAK_SEED"', 10, repeats=True),
    ]),
    "documentation": Suite(long=[
        Step("cargo doc --workspace --no-deps --locked --quiet --lib --bins --example map", 4, 2,
             variables={"RUSTDOCFLAGS": "-D warnings"}),
    ]),
    "etcd-suites": Suite(["etcd", "etcd-3.6.17", "etcd-suites"], long=[
        # Their tests start hundreds of processes within fixed times, two tests at once.
        Step(f"{ETCD_SUITES} common", 12, 2, "common"),
        Step(f"{ETCD_SUITES} e2e", 12, 2, "e2e"),
        Step(f"{ETCD_SUITES} robustness", 6, 2, "robustness", repeats=True),
    ]),
    "fuzz": Suite(["fuzz"], long=[Step("scripts/test/fuzz", 8, repeats=True)]),
    "guides": Suite(["etcd", "etcd-3.5.1", "compose"], Step(f"scripts/test/guides {BINARY}", 3), [
        Step(f"scripts/test/guides {BINARY}", 3, tools=["release"]),
    ]),
    "histories": Suite([], Step(LINEARIZABILITY), [
        Step(LINEARIZABILITY, 1, 1, "mistakes"),
        Step(HISTORIES.format(""), 6, LIGHT, "members", repeats=True),
        Step(HISTORIES.format("--replicas"), 6, 1, "replicas", repeats=True),
    ]),
    "kubernetes": Suite([], Step(f"scripts/test/kubernetes {BINARY}", 0.5, LIGHT), [
        Step(f"scripts/test/kubernetes {BINARY} {HELM}", 2, LIGHT, "chart", tools=["helm"]),
        Step(f"scripts/test/kubernetes {BINARY} {HELM} {KUBERNETES}", 4, LIGHT, "helm", tools=["helm", "kubernetes"]),
        Step(f"scripts/test/kubernetes-restore {BINARY} {HELM} {KUBERNETES}", 1, LIGHT, "restore",
             tools=["helm", "kubernetes"]),
        Step(f"scripts/test/kubernetes-tenants {BINARY} {KUBERNETES}", 5, 1, "tenants", tools=["etcd", "kubernetes"]),
        Step(f"scripts/test/kubernetes-undo {BINARY} {KUBERNETES}", 5, LIGHT, "undo", tools=["kubernetes"]),
    ]),
    "manual": Suite(RUST, Step(Tests("manual"), 0.3, LIGHT)),
    "memory": Suite(["production"], long=[Step("scripts/test/production --memory", 122, 0)]),
    "move": Suite(["move"], Step("scripts/test/move --credentials passwords", 0.7), [
        Step("scripts/test/move", 2, 1, "clients"),
        Step(f"scripts/test/move {KUBERNETES}", 2, 1, "kubernetes", tools=["kubernetes"]),
    ]),
    "packages": Suite(["etcd"], Step(f"scripts/test/packages {BINARY} --offline", 0.6, LIGHT), [
        Step(f'scripts/test/packages {BINARY} --before "$CAIRN_RELEASED_BIN" --git', 10, 2, tools=["release"]),
    ]),
    "planted": Suite(["optimised"], long=[
        Step(f"{SIM} planted --seconds 300", 5, 2, "clusters"),
        Step(f"{SIM} core planted --for 300", 2, 1, "raft"),
    ]),
    "production": Suite(["production"], Step("scripts/test/production", 3, ALONE), [
        Step("scripts/test/production --long", 75, ALONE, tools=["release"]),
    ]),
    "proxy": Suite(RUST, Step(Tests("proxy"))),
    # The Raft crates as strangers get them.
    "publish": Suite(long=[
        Step("cargo publish --dry-run --package cairn-raft --package cairn-raft-io --locked --allow-dirty"),
    ]),
    "recipes": Suite(["etcd", "recipes"], Step("scripts/test/recipes", 0.3, builds="--example=queue")),
    "robustness": Suite(RUST, Step(Tests("robustness"), 8), [
        Step(Tests("robustness"), 10, 1, "one", STORMS, repeats=True),
        Step(Tests("robustness", OF_CLUSTERS), 4, 1, "three", THREE, repeats=True),
    ]),
    "selftest": Suite([], Step("scripts/test/selftest", 0.1, LIGHT)),
    "simulate": Suite(long=[
        Step('scripts/test/simulate 300 1000000 "$SOAK_SEED"', 5, 2, "clusters", builds="--example=sim", repeats=True),
        Step(f'{SIM} replicas "$SOAK_SEED"', 1, 1, "replicas", tools=["optimised"], repeats=True),
    ]),
    "workflows": Suite(["actionlint"], Step('scripts/test/workflows "$(scripts/install/actionlint)"', 0.1, LIGHT)),
    "wrappers": Suite([], Step("scripts/test/wrappers", 0.3, LIGHT)),
}
# fmt: on


def steps(are_long: bool) -> list[Step]:
    """The steps of one form of all suites, each with all its tools, and named SUITE or SUITE.STEP."""
    found = []
    for name, suite in SUITES.items():
        short = [suite.short] if suite.short else []
        for step in suite.long if are_long and suite.long else short:
            full_name = f"{name}.{step.name}" if step.name else name
            found.append(dataclasses.replace(step, name=full_name, tools=[*suite.tools, *step.tools]))
    return found
