"""Every suite, with its tools, its short form, its long form and its paths, and the budgets of the checks that select from them.

A new command in scripts/test, a new target in tests/Cargo.toml and a new long Rust test each need a row: `selftest` checks that.
"""

import dataclasses
import pathlib
import shutil
import tomllib
from collections.abc import Mapping, Sequence

from tests.common.suite import CACHE, ROOT, TARGET

# All minutes are those of two cores of a 2 GHz Xeon, with the tools installed. `selftest` enforces these budgets, so a new
# step takes its minutes from another, or goes into the rotation. That of a push holds for a change of any one file.
PUSH_BUDGET, CI_BUDGET, RELEASE_BUDGET = 15, 40, 105
# What .ci/run spends before its suites, on lints, builds and `cargo test`: if all is built, and in a fresh clone.
WARM_MINUTES, COLD_MINUTES = 5, 35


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
    # Leaves out the tests whose names contain one of these.
    without: Sequence[str] = ()


@dataclasses.dataclass(frozen=True)
class Step:
    # A line of sh runs in the root of the repository, and counts as one test. It and the values of `variables` can use
    # CAIRN_BIN, CACHE, BUILT (the target directory), LOGS and the variables of the tools.
    # In the soak, SOAK_SEED is new in each round.
    action: str | Tests
    # About how long it lasts. Long steps start first, so that none runs alone at the end.
    minutes: float = 1
    # What it needs of the machine.
    cores: float = 1
    # It distinguishes the steps of a form.
    name: str = ""
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Those that it needs beside the suite's.
    tools: Sequence[str] = ()
    # A target that its script builds. That is done beforehand, so that no compiler runs beside the tests.
    builds: str = ""
    # .ci/run runs it. All other steps are in the rotation.
    ci: bool = False
    # The release check runs it after .ci/run. That is implied for the rest of the short forms.
    release: bool = False
    # A release needs a pass of it, but the release check has no time to run it. These path prefixes are its `subject`.
    gate: str = ""

    @property
    def suite(self) -> str:
        return self.name.partition(".")[0]


@dataclasses.dataclass(frozen=True)
class Suite:
    tools: Sequence[str] = ()
    short: Sequence[Step] = ()
    long: Sequence[Step] = ()
    # The short form runs before a push that changes a crate which names the suite in its `package.metadata.suites`,
    # one of its `sources`, or a path with one of these prefixes.
    paths: str = ""


# The `cores` of a step that mostly waits, and of one that runs after the others, because it stalls the disk or measures time.
LIGHT = 0.6
ALONE = float("inf")

# One build for the steps that only compute. Cairn's crates keep the overflow checks of a test build.
OPTIMISED = """build --release --package=sim --package=server --package=backend --features=sim/planted
    --package=aging --example=aging --example=sim --test=server-tests --test=backend-tests
    --config=profile.release.overflow-checks=true --config=profile.release.package."*".overflow-checks=false"""
# A server in which the variable PLANTED chooses a bug.
PLANTED_SERVER = "build --package=cairn --package=sim --features=sim/planted --bin=cairn"
SIM = '"$BUILT/release/examples/sim"'
AGING = '"$BUILT/release/examples/aging"'
# Each of these faults must fail an assertion, which exits with 101. So does every panic, so the seed must pass without them.
AGING_FAULTS = f"""{AGING} 0 Times || exit; for fault in thinned-times-are-refused thinned-history-never-expires old-times-are-dropped \\
    wall-clock-ages-history long-leases-are-rewritten; do PLANTED=$fault {AGING} 0 Times; [ $? = 101 ] || exit; done"""
# The subjects of gated steps.
PRODUCT = "Cargo. .cargo/ proto/ crates/"
STATE = "Cargo. .cargo/ proto/ crates/raft/ crates/base/ crates/disk/ crates/state/ crates/testing/testkit/"
MEMBER = f"{STATE} crates/member/ crates/net/"
SERVER = f"{MEMBER} crates/cairn/ crates/cli/settings/"
AGED = f"{STATE} crates/member/controllers/ crates/testing/aging/"
# Other versions of etcd that people move from.
OTHER_ETCDS = ["3.6.17", "3.8.0-alpha.0"]
# The oldest and the newest release of each series beside the reference, and clusters that began before those.
HISTORY_ETCDS = ["3.4.16", "3.5.0", "3.5.37", "3.6.0", "3.6.18", "3.7.0"]
HISTORIES_OF_ETCD = "3.5.0 3.5.37 3.6.0 3.6.18 3.7.0 3.7.5 3.4.16+3.5.37 3.4.16+3.5.37+3.6.18"

TOOLS = {
    "etcd": Tool(["scripts/install/etcd"], "CAIRN_ETCD_BIN_DIR", CACHE / "etcd-3.7.5"),
    "etcd-3.5.1": Tool(["scripts/install/etcd", "3.5.1"], "CAIRN_CLUSTER_ETCD_BIN_DIR", CACHE / "etcd-3.5.1"),
    **{f"etcd-{version}": Tool(["scripts/install/etcd", version]) for version in [*OTHER_ETCDS, *HISTORY_ETCDS]},
    "prometheus": Tool(
        ["scripts/install/prometheus"],
        "CAIRN_PROMETHEUS",
        pathlib.Path(shutil.which("prometheus") or CACHE / "prometheus"),
    ),
    "promtool": Tool(["scripts/install/prometheus", "promtool"]),
    "strace": Tool(
        ["scripts/install/strace"], "CAIRN_STRACE", pathlib.Path(shutil.which("strace") or "/usr/bin/strace")
    ),
    "ssh": Tool(
        ["scripts/install/debian", "openssh-client", "ssh"],
        "CAIRN_SSH",
        pathlib.Path(shutil.which("ssh") or CACHE / "ssh"),
    ),
    "spin": Tool(["scripts/install/debian", "spin"]),
    "actionlint": Tool(["scripts/install/actionlint"]),
    "arm64": Tool(["scripts/install/arm64"], "CAIRN_ARM64_BIN", TARGET / "arm64/cairn"),
    "btrfs": Tool(
        ["scripts/install/debian", "btrfs-progs", "mkfs.btrfs"],
        "CAIRN_MKFS_BTRFS",
        pathlib.Path(shutil.which("mkfs.btrfs") or CACHE / "mkfs.btrfs"),
    ),
    "docker": Tool(["scripts/install/docker"]),
    "guest": Tool(["scripts/install/guest"]),
    "helm": Tool(["scripts/install/helm"]),
    "helm-4": Tool(["scripts/install/helm", "4"]),
    "kubeadm": Tool(["scripts/install/kubeadm"]),
    "kubernetes": Tool(["scripts/install/kubernetes"]),
    "machine": Tool(["scripts/install/machine"]),
    "mdbook": Tool(["scripts/install/mdbook"]),
    "proxies": Tool(["scripts/install/proxies"]),
    "stores": Tool(["scripts/install/stores"]),
    "versitygw": Tool(["scripts/install/stores", "versitygw"]),
    "chromium": Tool(["scripts/install/chromium"]),
    "playwright": Tool(["tests/browser/install"]),
    "clients": Tool(["scripts/test/clients", "--install"]),
    "day": Tool(["scripts/test/day", "--install"]),
    "kubernetes-storage": Tool(["scripts/test/kubernetes-storage", "--install"]),
    "move": Tool(["scripts/test/move", "--install"]),
    "production": Tool(["scripts/test/production", "--install"]),
    "recipes": Tool(["scripts/test/recipes", "--install"]),
    "sick-member": Tool(["scripts/test/sick-member", "--install"]),
    "release": Tool(["scripts/install/release", "0.8.0"], "CAIRN_RELEASED_BIN", CACHE / "cairn-0.8.0/cairn"),
    "release-0.6.0": Tool(["scripts/install/release", "0.6.0"]),
    "optimised": Tool(["cargo", *OPTIMISED.split(), "--locked"]),
    "planted": Tool(["cargo", *PLANTED_SERVER.split(), f"--target-dir={TARGET}/planted", "--locked"]),
    "etcd-suites": Tool(["scripts/test/etcd-suites", "--install"]),
    "fuzz": Tool(["scripts/test/fuzz", "--install"]),
}
# The tools behind the needs of Rust tests.
NEEDS = {"etcd": ["etcd", "etcd-3.5.1"], "root": [], "time": []}
NEEDS |= {tool: [tool] for tool in ("btrfs", "prometheus", "ssh", "strace")}
RUST = [tool for tools in NEEDS.values() for tool in tools]

BINARY = '--binary "$CAIRN_BIN"'
KUBERNETES = '--kubernetes "$(scripts/install/kubernetes)"'
KUBEADM = f'scripts/test/kubeadm {BINARY} --logs "$LOGS/kubeadm"'
BACKUPS = f'scripts/test/backups {BINARY} --stores "$CACHE/stores/bin"'
POWER_CUTS = f'scripts/test/power-cuts {BINARY} --seed "$SOAK_SEED"'
ETCD_SUITES = 'scripts/test/etcd-suites --server "$BUILT/etcd-suites/cairn"'
# `cairn check linearizability`, with a second opinion. The histories stay only after a failure.
HISTORIES = 'out=$(mktemp -d) && scripts/test/histories "$out" --seconds 300 {} && rm -r "$out"'
# The second run continues on the data of the first.
KEPT_DATA = """data=$(mktemp -d) && for minutes in 2 1; do
    scripts/test/production --data "$data" --gigabytes 0.05 --rate 100 --end-every 1 --minutes $minutes || exit
done && rm -r "$data" """
# For a step that would keep the disk busy beside those that measure time.
IN_MEMORY = {"TMPDIR": "/dev/shm"}
ON_ARM64 = {"CAIRN_BIN": "$CAIRN_ARM64_BIN", "RUST_TEST_THREADS": "1"}
THREE = {"CAIRN_TEST_MEMBERS": "3"}
CHAOS = {
    "SEED": "$SOAK_SEED",
    "CAIRN_TEST_CHAOS_TURNS": "200",
    "CAIRN_TEST_CHAOS_SEED": "$SOAK_SEED",
    "CAIRN_TEST_MOVES": "4",
}
STORMS = {"CAIRN_TEST_REQUESTS_TURNS": "20", "CAIRN_TEST_REQUESTS_SEED": "$SOAK_SEED"}
# The other modules are about a lone member's directory, name or version, or about its connections alone.
OF_CLUSTERS = ["bad_input::", "expiry::", "extremes::", "forgers::", "kill::", "quota::", "settings::", "shutdown::"]
WITH_LAST_RELEASE = ["processes_of_the_last_release", "upgrade::", "two_releases", "released_backups::"]
# The main job of a cluster: under faults, with etcdctl, beside etcd, and on the data of a release.
MAIN_JOB = ["failover::", "partitions::", "processes::", "reads::", "watches::", "etcdctl::"]
MAIN_JOB += ["both_systems_bootstrap", "a_killed_etcd", "replicas::directories_of", "terminal::"]

# fmt: off
SUITES = {
    "aging": Suite(["optimised"], long=[Step(f'{AGING} "$SOAK_SEED"', 3, 2, variables=IN_MEMORY, gate=AGED)]),
    "alerts": Suite(["promtool"], [Step('scripts/test/alerts "$(scripts/install/prometheus promtool)"', 0.3, LIGHT)],
                    [Step('scripts/test/monitoring "$CAIRN_BIN" "$CAIRN_PROMETHEUS"', 1, LIGHT, tools=["prometheus"])],
                    paths="docs/reference/"),
    "arm64": Suite(["arm64"], long=[
        Step("cargo test --workspace --locked --test smoke", 3, 2, "smoke", ON_ARM64, builds="--test=smoke"),
        Step('scripts/test/arm64 "$CAIRN_BIN" "$CAIRN_ARM64_BIN"', 2, 2, "data", gate=PRODUCT),
        Step(Tests("cluster", ["replicas::directories_of"]), 1, 2, "replicas", ON_ARM64),
        # The last release is built for amd64, so each directory changes its architecture three times.
        Step(Tests("cluster", ["upgrade::"], are_long=True), 2, 2, "upgrade", ON_ARM64, ["release"]),
    ]),
    "backup-outages": Suite(["kubernetes"], long=[
        Step(f"scripts/test/backup-outages {BINARY} {KUBERNETES}", 5, LIGHT, "share"),
        Step(f'scripts/test/backup-outages {BINARY} {KUBERNETES} --seaweedfs "$(scripts/install/stores)/weed"', 5, LIGHT, "bucket",
             tools=["stores"]),
    ]),
    "backups": Suite(["stores"], [Step(BACKUPS, 2.8)], [Step(f"{BACKUPS} object-lock", 0.5, tools=["versitygw"])],
                     paths="crates/cairn/src/tool/backup scripts/install/stores"),
    "benches": Suite(RUST, [Step(Tests("benches"), 0.2, LIGHT)], paths="benches/"),
    "bit-flips": Suite(["optimised"], long=[
        Step(Tests("server-tests", ["bit_flips::"]), 3, 1, "member", {"SEED": "$SOAK_SEED", "SEEDS": "5000", **IN_MEMORY},
             gate=MEMBER),
        Step(Tests("backend-tests", ["compression::"], are_long=True), 3, 1, "compressed"),
    ]),
    "chart": Suite(["helm", "helm-4"], [
        Step(f'scripts/test/chart "$(scripts/install/helm {major})"', 0.5, LIGHT, f"helm-{major}") for major in (3, 4)
    ], paths="scripts/kubernetes/ scripts/install/helm docs/reference/alerts.yml"),
    "chart-pods": Suite(["helm"], long=[
        Step('scripts/test/chart-pods "$(scripts/install/helm)" "$CAIRN_BIN"', 2, LIGHT,
             gate="scripts/kubernetes/ crates/member/server/src/access/root.rs crates/cli/ctl/src/commands/etcdctl/rollout"),
    ]),
    "client": Suite(RUST, [Step(Tests("client"), 0.4, LIGHT)], [Step(Tests("client"), 0.5, LIGHT, variables=THREE)]),
    "clients": Suite(["clients"], [Step("scripts/test/clients", 0.7, LIGHT)],
                     paths="proto/ crates/member/web/src/"),
    "cluster": Suite(RUST, [
        Step(Tests("cluster", MAIN_JOB), 2.5, 1, "main", ci=True),
        Step(Tests("cluster", without=MAIN_JOB), 8.5, 1, "rest", {"SEED": "$SOAK_SEED"}),
    ], [
        Step(Tests("cluster", ["random_faults_lose_nothing", "while_a_cluster_migrates"]), 9, 1, "chaos", CHAOS),
        Step(Tests("cluster", ["a_member_with_a_damaged_store"], are_long=True), 2, LIGHT, "damage", release=True),
        Step(Tests("cluster", ["the_alarm_ends_by_itself"], are_long=True), 1.2, LIGHT, "quota-off"),
        Step(Tests("cluster", ["check_of_performance"], are_long=True), 1, ALONE, "check-perf"),
        Step(Tests("cluster", ["the_leadership_leaves_a_distant"], are_long=True), 0.7, ALONE, "placement", release=True),
        Step(Tests("cluster", WITH_LAST_RELEASE, are_long=True), 2, LIGHT, "upgrade", tools=["release"], release=True),
        Step(Tests("cluster", ["grown::"], are_long=True), 3, 2, "grown", {"CAIRN_CLUSTER_ETCD_BIN_DIR": "$CACHE/etcd-3.5.37"},
             ["etcd-3.5.37"], gate=f"{SERVER} crates/cli/ctl/"),
        # Only releases up to 0.6.0 produce the differing member lists that it mends.
        Step(Tests("cluster", ["a_release_has_split"], are_long=True), 2, 1, "split",
             {"CAIRN_RELEASED_BIN": "$CACHE/cairn-0.6.0/cairn"}, ["release-0.6.0"], gate=f"{SERVER} crates/cli/ctl/"),
        *(Step(Tests("cluster", ["takeover::"]), 2, LIGHT, f"etcd-{version}", {"CAIRN_ETCD_BIN_DIR": f"$CACHE/etcd-{version}"},
               [f"etcd-{version}"], release=version == OTHER_ETCDS[0]) for version in OTHER_ETCDS),
    ], paths="tests/harness/ crates/cairn/src/offline crates/cairn/src/repair.rs"),
    "conformance": Suite(RUST, [Step(Tests("conformance"), 2.5, ci=True)], [
        Step("scripts/test/conformance", 7, 2, "one", builds="--test=conformance"),
        Step("env -u CAIRN_CLUSTER_ETCD_BIN_DIR scripts/test/conformance --members 3", 7, 1, "three",
             builds="--test=conformance", release=True),
    ], paths="proto/ Cargo. scripts/install/etcd scripts/install/prometheus"),
    "console": Suite(["chromium", "playwright", "proxies"], [Step("scripts/test/console", 5.4)],
                     paths="crates/member/grpc/src/inspect"),
    # The tests with needs of all test binaries that have no row.
    "crates": Suite(RUST, [Step(Tests("crates"), 2.3, LIGHT)],
                    paths="crates/cairn/tests/ crates/member/web/tests/"),
    "ctl": Suite(RUST, [Step(Tests("ctl"), 1, ci=True)],
                 [Step(Tests("ctl", ["words::"]), 1, variables={"SEED": "$SOAK_SEED", "SEEDS": "3000"})]),
    "day": Suite(["etcd", "day"], [Step("scripts/test/day", 1.2)], [
        Step('scripts/test/day --pairs --seed "$SOAK_SEED"', 10),
        Step('scripts/test/day --proxies "$CACHE/proxies"', 0.7, 2, "proxies", tools=["proxies"]),
    ]),
    "diagnosis": Suite(["etcd", "kubernetes"], long=[
        Step('tests/runner/launch diagnosis --seed "$SOAK_SEED" --logs "$LOGS/diagnosis"', 9, ALONE, variables=IN_MEMORY,
             gate=f"{SERVER} crates/cli/ctl/ tests/kubernetes/diagnosis/"),
        Step("tests/runner/launch many-clients", 0.5, ALONE, "many-clients"),
    ]),
    "documentation": Suite(long=[
        Step("cargo doc --workspace --no-deps --locked --quiet --lib --bins --example map", 4, 2,
             variables={"RUSTDOCFLAGS": "-D warnings"}),
    ]),
    "etcd-suites": Suite(["etcd", "etcd-3.6.17", "etcd-suites"], long=[
        # Their tests start hundreds of processes within fixed times, two tests at once.
        Step(f"{ETCD_SUITES} common", 12, 2, "common"),
        Step(f"{ETCD_SUITES} e2e", 12, 2, "e2e"),
        Step(f"{ETCD_SUITES} robustness", 6, 2, "robustness", gate=f"{SERVER} tests/etcd/conformance/suites.txt"),
    ]),
    "failover": Suite(["etcd"], long=[Step('scripts/test/failover --seed "$SOAK_SEED"', 6)]),
    "fuzz": Suite(["fuzz"], long=[Step("scripts/test/fuzz", 11, gate=MEMBER)]),
    "guides": Suite(["etcd", "etcd-3.5.1", "docker", "prometheus"], [
        Step(f"scripts/test/guides {BINARY} --part docker", 1.2, LIGHT, "docker", ci=True),
        Step(f"scripts/test/guides {BINARY} --part rest", 4, 1, "rest", tools=["machine"]),
    ], [
        Step(f"scripts/test/guides {BINARY} --part docker && scripts/test/guides {BINARY} --part rest", 5, tools=["machine", "release"]),
        Step(f"scripts/test/guides {BINARY} --part apply", 10, ALONE, "apply", tools=["machine", "release"],
             gate=f"{SERVER} crates/cli/ scripts/package scripts/debian/ scripts/systemd/"),
    ], paths="""docs/ crates/cairn/src/ scripts/package scripts/debian/ scripts/systemd/
        scripts/container/ scripts/install/machine"""),
    "histories": Suite([], [Step('scripts/test/linearizability "$LOGS/histories"', 1.4, 1, "mistakes", ci=True)], [
        Step(HISTORIES.format(""), 6, LIGHT, "members", release=True),
        Step(HISTORIES.format("--replicas"), 6, 1, "replicas", release=True),
        Step(HISTORIES.format("--members 5 --rate 300"), 6, 1, "five"),
        Step('scripts/test/linearizability "$LOGS/histories" "$BUILT/planted/debug/cairn"', 3.5, 1, "bugs", tools=["planted"]),
    ], paths="tests/processes/histories/linearizability.py tests/processes/histories/ Cargo."),
    "kubeadm": Suite(["kubeadm"], long=[
        Step(f"{KUBEADM} scale restore", 4, 1, "helm", release=True),
        Step(f"{KUBEADM} --except scale restore", 16, ALONE, "rest"),
        Step(f"{KUBEADM} --helm=4 scale broken owners pause restore", 9, 1, "helm-4"),
    ]),
    "kubernetes": Suite(long=[
        Step(f"scripts/test/kubernetes-storage {BINARY}", 6, 1, "storage", tools=["kubernetes-storage"],
             gate=f"{SERVER} tests/kubernetes/apiserver/"),
        Step(f"scripts/test/kubernetes-tenants {BINARY} {KUBERNETES}", 5, 1, "tenants", tools=["etcd", "kubernetes"],
             gate=f"{SERVER} crates/cli/ctl/"),
        Step(f"scripts/test/kubernetes-recovery {BINARY} {KUBERNETES}", 3, LIGHT, "recovery", tools=["kubernetes"],
             gate=f"{SERVER} crates/cli/ctl/"),
        Step(f"scripts/test/kubernetes-undo {BINARY} {KUBERNETES}", 5, LIGHT, "undo", tools=["kubernetes"],
             gate=f"{SERVER} crates/cli/ctl/"),
    ]),
    "layouts": Suite(["etcd", "release"], long=[
        Step('scripts/test/layouts --seed "$SOAK_SEED"', 2.5, 2, variables=IN_MEMORY, gate=SERVER),
    ]),
    "log": Suite(RUST, [Step(Tests("log"), 0.6, 1, variables=IN_MEMORY, ci=True)], [
        Step(Tests("log"), 13, 1, variables={"CAIRN_TEST_HISTORIES": HISTORIES_OF_ETCD, "SEED": "$SOAK_SEED", "SEEDS": "5", **IN_MEMORY},
             tools=[f"etcd-{version}" for version in HISTORY_ETCDS], gate=SERVER),
    ]),
    "manual": Suite(RUST, [Step(Tests("manual"), 0.4, LIGHT, ci=True)],
                    paths="README.md ARCHITECTURE.md .github/CONTRIBUTING.md docs/ tests/README.md tests/correctness.md "
                          "tests/linearizability.md tests/reference.md tests/machines/guides/pages.py"),
    "memory": Suite(["production"], long=[
        Step("scripts/test/production --memory", 5, 1, "bounded"),
        Step("scripts/test/production --memory --planted", 5, 1, "planted"),
    ]),
    "model": Suite(["spin"], long=[Step("scripts/test/model", 3.3, gate="crates/raft/src/")]),
    "move": Suite(["move"], [Step("scripts/test/move --credentials passwords", 0.9)], [
        Step("scripts/test/move", 2, 1, "clients"),
        Step(f"scripts/test/move {KUBERNETES}", 2, 1, "kubernetes", tools=["kubernetes"]),
    ], paths="crates/member/server/src/replicas tests/common/ tests/etcd/day/routes.py"),
    "old-servers": Suite(["etcd"], long=[Step("scripts/test/old-servers", 6, 2, gate=f"{PRODUCT} scripts/install/sysroot")]),
    "packages": Suite(["etcd"], [Step(f"scripts/test/packages {BINARY} --offline", 1.2, LIGHT)], [
        Step(f'scripts/test/packages {BINARY} --before "$CAIRN_RELEASED_BIN"', 4, 1, "upgrade", tools=["machine", "release"], release=True),
        Step(f'scripts/test/packages {BINARY} --before "$CAIRN_RELEASED_BIN" --git --offline', 12, 2, "git", tools=["release"]),
    ], paths="scripts/package scripts/notices scripts/debian/ scripts/systemd/ scripts/container/ Cargo."),
    "planted": Suite(["optimised"], long=[
        Step(f"{SIM} planted --seconds 300", 5, 2, "clusters", gate=f"{MEMBER} crates/testing/sim/"),
        Step(f"{SIM} core planted --for 300", 2, 1, "raft", gate=f"{STATE} crates/member/engine/ crates/testing/sim/"),
        Step(AGING_FAULTS, 3.6, 1, "aging", IN_MEMORY, gate=AGED),
        Step(Tests("crates", ["the_model_finds_each_planted_fault"], are_long=True), 1, 1, "backups", gate=STATE),
    ]),
    "power-cuts": Suite(["guest"], long=[
        Step(POWER_CUTS, 7, 1, "phases", gate=SERVER),
        Step(f"{POWER_CUTS} --phase writes --planted", 1.5, 1, "planted"),
    ]),
    "production": Suite(["production"], [Step("scripts/test/production", 3.8, ALONE)], [
        Step("scripts/test/production --minutes 5 --upgrade --runbooks", 14, ALONE, "runbooks", tools=["release"], release=True),
        Step(KEPT_DATA, 5, 1, "data"),
        Step("scripts/test/production --long", 75, ALONE, tools=["release"]),
    ], paths="docs/by-hand.md tests/common/control_plane.py"),
    "proxy": Suite(RUST, [Step(Tests("proxy"), 0.9)], paths="crates/cairn/src/proxies.rs"),
    # The Raft crates as strangers get them.
    "publish": Suite(long=[
        Step("cargo publish --dry-run --package cairn-raft --package cairn-raft-io --locked --allow-dirty",
             variables={"RUSTC_WORKSPACE_WRAPPER": ""}, release=True),
    ]),
    "recipes": Suite(["etcd", "recipes"], [Step("scripts/test/recipes", 0.3, builds="--example=queue")], paths="docs/recipes"),
    "robustness": Suite(RUST, [Step(Tests("robustness"), 6.2)], [
        Step(Tests("robustness", ["random_requests_and_messages"]), 8, 1, "one", STORMS),
        Step(Tests("robustness", OF_CLUSTERS), 4, 1, "three", THREE),
    ], paths="tests/harness/ crates/member/web/src/ crates/cairn/src/serve.rs Cargo."),
    # All fixed seeds of the models and simulators, of which `cargo test` runs a sample.
    "seeds": Suite(long=[
        Step("cargo test --workspace --locked --tests --no-fail-fast --config=profile.dev.package.sim.opt-level=2",
             13, 2, variables={"SEEDS": "all"}, gate=PRODUCT),
    ]),
    "selftest": Suite([], [Step("scripts/test/selftest", 0.3, LIGHT, ci=True)], paths="scripts/ tests/"),
    "sick-member": Suite(["etcd", "sick-member"], [
        Step("scripts/test/sick-member restarted cut-off", 1, 0.4, variables=IN_MEMORY, ci=True),
    ], [
        Step("scripts/test/sick-member", 8, LIGHT, "states", IN_MEMORY, ["strace"], gate=f"{SERVER} tests/common/"),
        Step(f"scripts/test/sick-member {KUBERNETES}", 5, LIGHT, "kubernetes", IN_MEMORY, ["kubernetes"],
             gate=f"{SERVER} tests/common/"),
    ], paths="crates/member/grpc/src/leader.rs crates/net/transport/src/early.rs crates/net/tls/src/early.rs"),
    "simulate": Suite(long=[
        # Six of its minutes compile the simulator.
        Step('scripts/test/simulate 300 1000000 "$SOAK_SEED"', 11, 2, "clusters", release=True),
        Step(f'{SIM} replicas "$SOAK_SEED"', 1, 1, "replicas", tools=["optimised"]),
    ]),
    "site": Suite(["mdbook"], [Step("scripts/test/site-links", 0.1, LIGHT, ci=True)],
                  paths="README.md ARCHITECTURE.md docs/ scripts/site scripts/mdbook/ scripts/install/mdbook scripts/package"),
    # That the production suite has every command and console screen.
    "tour": Suite([], [Step("cd tests && python3 -B -m unittest tests.kubernetes.production.test_tour", 0.01, LIGHT, ci=True)],
                  paths="docs/reference/commands.md crates/member/web/console/ tests/kubernetes/production/"),
    "workflows": Suite(["actionlint"], [Step('scripts/test/workflows "$(scripts/install/actionlint)"', 0.1, LIGHT, ci=True)],
                       paths=".github/ docs/CHANGELOG.md scripts/release scripts/dev/advisories"),
    "wrappers": Suite([], [Step("scripts/test/wrappers", 0.9, LIGHT)],
                      paths="scripts/package"),
}
# fmt: on


def suites_of(manifest: pathlib.Path) -> list[str]:
    return list(tomllib.loads(manifest.read_text())["package"].get("metadata", {}).get("suites", []))


# The suites of each crate, by its folder.
CRATES = {
    f"{manifest.parent.relative_to(ROOT)}/": suites_of(manifest)
    for pattern in ("crates/*/Cargo.toml", "crates/*/*/Cargo.toml")
    for manifest in ROOT.glob(pattern)
}


def steps(are_long: bool) -> list[Step]:
    """The steps of one form of all suites, each with all its tools, and named SUITE.STEP unless it is the only one."""
    found = []
    for name, suite in SUITES.items():
        for step in suite.long if are_long else suite.short:
            own_name = step.name or ("long" if are_long else "short")
            full_name = f"{name}.{own_name}" if len(suite.short) + len(suite.long) > 1 else name
            release = step.release if are_long else not step.ci
            found.append(dataclasses.replace(step, name=full_name, tools=[*suite.tools, *step.tools], release=release))
    return found


def sources(suite: str) -> tuple[str, ...]:
    """The prefixes of the paths of a suite's own code."""
    return f"scripts/test/{suite}", f"tests/{suite}/", f"tests/suites/{suite.replace('-', '_')}"


def subject(step: Step) -> tuple[str, ...]:
    """The prefixes of the paths that a step tests. Its pass counts for a release until one of those files changes."""
    paths = step.gate or f"{PRODUCT} {SUITES[step.suite].paths}"
    return (*sources(step.suite), *paths.split())


def affected(path: str) -> frozenset[str]:
    """The suites that run before a change of this file is pushed."""
    return frozenset(
        name for name, suite in SUITES.items() if path.startswith((*sources(name), *suite.paths.split()))
    ).union(*(suites for folder, suites in CRATES.items() if path.startswith(folder)))
