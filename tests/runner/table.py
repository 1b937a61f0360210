"""Every suite with its group, its tools and its steps, and the budgets of the checks that select from them.

A new program, a new target in tests/Cargo.toml and a new long Rust test each need a step: `selftest` checks that.
"""

import dataclasses
import pathlib
import shutil
import tomllib
from collections.abc import Mapping, Sequence

from tests.common.suite import CACHE, ROOT, TARGET

# All minutes are those of two cores of a 2 GHz Xeon, with the tools installed. `selftest` enforces these budgets, so a new
# step takes its minutes from another, or goes into the rotation. That of a push holds for a change of any one file.
# The budget of CI includes the builds of a fresh clone. Those of a push and of the release gate leave the builds out.
PUSH_BUDGET, CI_BUDGET, RELEASE_BUDGET = 15, 40, 150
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

    def __str__(self) -> str:
        kind = "long Rust tests" if self.are_long else "Rust tests"
        filters = [*self.filters, *(f"-{text}" for text in self.without)]
        return " ".join([kind, "of", self.target, *filters])


@dataclasses.dataclass(frozen=True)
class Step:
    # A line of sh runs in the root of the repository, and counts as one test. It and the values of `variables` can use
    # CAIRN_BIN, CACHE, BUILT (the target directory), LOGS and the variables of the tools.
    # RUN_SEED is the seed of the run, which is new in the release gate and in each round of the rotation.
    action: str | Tests
    # About how long it lasts. Long steps start first, so that none runs alone at the end.
    minutes: float = 1
    # What it needs of the machine.
    cores: float = 1
    # It distinguishes the steps of a suite.
    name: str = ""
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Those that it needs beside the suite's.
    tools: Sequence[str] = ()
    # A target that its script builds. That is done beforehand, so that no compiler runs beside the tests.
    builds: str = ""
    # .ci/run runs it. All other steps are in the rotation.
    ci: bool = False
    # The release gate runs it after the steps of CI. That is implied for the other short steps.
    release: bool = False
    # `steps` sets this for the steps in a suite's `long`.
    is_long: bool = False

    @property
    def suite(self) -> str:
        return self.name.partition(".")[0]


@dataclasses.dataclass(frozen=True)
class Suite:
    # Its line in the list of suites.
    summary: str
    tools: Sequence[str] = ()
    short: Sequence[Step] = ()
    long: Sequence[Step] = ()
    # The short steps run before a push that changes a crate which names the suite in its `package.metadata.suites`,
    # one of its `sources`, or a path with one of these prefixes.
    paths: str = ""


@dataclasses.dataclass(frozen=True)
class Group:
    """The suites that need the same kind of environment."""

    needs: str
    suites: Mapping[str, Suite]


# Runs the program whose name follows.
EXEC = "scripts/test/system exec"


def installer_of(program: str) -> list[str]:
    return [*EXEC.split(), program, "--install"]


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
    "clients": Tool(installer_of("clients")),
    "day": Tool(installer_of("day")),
    "kubernetes-storage": Tool(installer_of("kubernetes-storage")),
    "move": Tool(installer_of("move")),
    "production": Tool(installer_of("production")),
    "recipes": Tool(installer_of("recipes")),
    "sick-member": Tool(installer_of("sick-member")),
    "release": Tool(["scripts/install/release", "0.8.0"], "CAIRN_RELEASED_BIN", CACHE / "cairn-0.8.0/cairn"),
    "optimised": Tool(["cargo", *OPTIMISED.split(), "--locked"]),
    "planted": Tool(["cargo", *PLANTED_SERVER.split(), f"--target-dir={TARGET}/planted", "--locked"]),
    "etcd-suites": Tool(installer_of("etcd-suites")),
    "fuzz": Tool(installer_of("fuzz")),
}
# The tools behind the needs of Rust tests.
NEEDS = {"etcd": ["etcd", "etcd-3.5.1"], "root": [], "time": []}
NEEDS |= {tool: [tool] for tool in ("btrfs", "prometheus", "ssh", "strace")}
RUST = [tool for tools in NEEDS.values() for tool in tools]

BINARY = '--binary "$CAIRN_BIN"'
API_SERVER = '--kubernetes "$(scripts/install/kubernetes)"'
KUBEADM = f'{EXEC} kubeadm {BINARY} --logs "$LOGS/kubeadm"'
BACKUPS = f'{EXEC} backups {BINARY} --stores "$CACHE/stores/bin"'
POWER_CUTS = f'{EXEC} power-cuts {BINARY} --seed "$RUN_SEED"'
ETCD_SUITES = f'{EXEC} etcd-suites --server "$BUILT/etcd-suites/cairn"'
# `cairn check linearizability`, with a second opinion. The histories stay only after a failure.
HISTORIES = f'out=$(mktemp -d) && {EXEC} histories "$out" --seconds 300 {{}} && rm -r "$out"'
# The second run continues on the data of the first.
KEPT_DATA = f"""data=$(mktemp -d) && for minutes in 2 1; do
    {EXEC} production --data "$data" --gigabytes 0.05 --rate 100 --end-every 1 --minutes $minutes || exit
done && rm -r "$data" """
# For a step that would keep the disk busy beside those that measure time.
IN_MEMORY = {"TMPDIR": "/dev/shm"}
ON_ARM64 = {"CAIRN_BIN": "$CAIRN_ARM64_BIN", "RUST_TEST_THREADS": "1"}
THREE = {"CAIRN_TEST_MEMBERS": "3"}
CHAOS = {
    "SEED": "$RUN_SEED",
    "CAIRN_TEST_CHAOS_TURNS": "200",
    "CAIRN_TEST_CHAOS_SEED": "$RUN_SEED",
    "CAIRN_TEST_MOVES": "4",
}
STORMS = {"CAIRN_TEST_REQUESTS_TURNS": "20", "CAIRN_TEST_REQUESTS_SEED": "$RUN_SEED"}
# The other modules are about a lone member's directory, name or version, or about its connections alone.
OF_CLUSTERS = ["bad_input::", "expiry::", "extremes::", "forgers::", "kill::", "quota::", "settings::", "shutdown::"]
WITH_LAST_RELEASE = ["processes_of_the_last_release", "upgrade::", "two_releases", "released_backups::"]
# The main job of a cluster: under faults, with etcdctl, beside etcd, and on the data of a release.
MAIN_JOB = ["failover::", "partitions::", "processes::", "reads::", "watches::", "etcdctl::"]
MAIN_JOB += ["both_systems_bootstrap", "a_killed_etcd", "replicas::directories_of", "terminal::"]

# fmt: off
PROCESSES = {
    "cluster": Suite("Clusters under faults, migrations, repairs, upgrades and rollbacks", RUST, [
        Step(Tests("cluster", MAIN_JOB), 2.5, 1, "main", ci=True),
        Step(Tests("cluster", without=MAIN_JOB), 8.5, 1, "rest", {"SEED": "$RUN_SEED"}),
    ], [
        Step(Tests("cluster", ["random_faults_lose_nothing", "while_a_cluster_migrates"]), 9, 1, "chaos", CHAOS),
        Step(Tests("cluster", ["a_member_with_a_damaged_store"], are_long=True), 2, LIGHT, "damage", release=True),
        Step(Tests("cluster", ["the_alarm_ends_by_itself"], are_long=True), 1.2, LIGHT, "quota-off"),
        Step(Tests("cluster", ["check_of_performance"], are_long=True), 1, ALONE, "check-perf"),
        Step(Tests("cluster", ["the_leadership_leaves_a_distant"], are_long=True), 0.7, ALONE, "placement", release=True),
        Step(Tests("cluster", WITH_LAST_RELEASE, are_long=True), 2, LIGHT, "upgrade", tools=["release"], release=True),
        Step(Tests("cluster", ["grown::"], are_long=True), 3, 2, "grown", {"CAIRN_CLUSTER_ETCD_BIN_DIR": "$CACHE/etcd-3.5.37"},
             ["etcd-3.5.37"], release=True),
        Step(Tests("cluster", ["a_release_has_split"], are_long=True), 2, 1, "split", release=True),
        *(Step(Tests("cluster", ["takeover::"]), 2, LIGHT, f"etcd-{version}", {"CAIRN_ETCD_BIN_DIR": f"$CACHE/etcd-{version}"},
               [f"etcd-{version}"], release=version == OTHER_ETCDS[0]) for version in OTHER_ETCDS),
    ], paths="tests/harness/ tests/processes/local_cluster.py crates/cairn/src/offline crates/cairn/src/repair.rs"),
    "robustness": Suite("Bad input, overload, full disks and crashes", RUST, [
        Step(Tests("robustness"), 6.2),
    ], [
        Step(Tests("robustness", ["random_requests_and_messages"]), 8, 1, "one", STORMS),
        Step(Tests("robustness", OF_CLUSTERS), 4, 1, "three", THREE),
    ], paths="tests/harness/ crates/member/web/src/ crates/cairn/src/serve.rs Cargo."),
    "histories": Suite("The fault test on real processes, and its checker", [], [
        Step(f'{EXEC} linearizability "$LOGS/histories"', 1.4, 1, "mistakes", ci=True),
    ], [
        Step(HISTORIES.format(""), 6, LIGHT, "members", release=True),
        Step(HISTORIES.format("--replicas"), 6, 1, "replicas", release=True),
        Step(HISTORIES.format("--members 5 --rate 300"), 6, 1, "five"),
        Step(f'{EXEC} linearizability "$LOGS/histories" "$BUILT/planted/debug/cairn"', 3.5, 1, "bugs", tools=["planted"],
             release=True),
    ], paths="Cargo."),
    "proxy": Suite("The gRPC proxy and the gateway",
        RUST, [Step(Tests("proxy"), 0.9)], paths="crates/cairn/src/proxies.rs"),
    "backups": Suite("Backups to buckets that fail",
        ["stores"], [Step(BACKUPS, 2.8)], [Step(f"{BACKUPS} object-lock", 0.5, tools=["versitygw"])],
        paths="crates/cairn/src/tool/backup scripts/install/stores"),
    "alerts": Suite("The alert rules and the dashboard in Prometheus",
        ["promtool"], [Step(f'{EXEC} alerts "$(scripts/install/prometheus promtool)"', 0.3, LIGHT)],
        [Step(f'{EXEC} monitoring "$CAIRN_BIN" "$CAIRN_PROMETHEUS"', 1, LIGHT, tools=["prometheus"])],
        paths="docs/reference/"),
    "crates": Suite("The crates' own tests that need a tool or root",
        RUST, [Step(Tests("crates"), 2.3, LIGHT)],
        paths="crates/cairn/tests/ crates/member/web/tests/"),
    "benches": Suite("The driver of the benchmarks",
        RUST, [Step(Tests("benches"), 0.2, LIGHT)], paths="benches/"),
}

ETCD = {
    "conformance": Suite("etcd and Cairn return the same responses", RUST, [
        Step(Tests("conformance"), 2.5, ci=True),
    ], [
        Step(f"{EXEC} conformance", 7, 2, "one", builds="--test=conformance"),
        Step(f"env -u CAIRN_CLUSTER_ETCD_BIN_DIR {EXEC} conformance --members 3", 7, 1, "three",
             builds="--test=conformance", release=True),
    ], paths="proto/ Cargo. scripts/install/etcd scripts/install/prometheus"),
    "ctl": Suite("Cairn's etcdctl prints the same as etcd's",
        RUST, [Step(Tests("ctl"), 1, ci=True)],
        [Step(Tests("ctl", ["words::"]), 1, variables={"SEED": "$RUN_SEED", "SEEDS": "3000"})]),
    "log": Suite("Members of etcd and Cairn have the same state after the same entries", RUST, [
        Step(Tests("log"), 0.6, 1, variables=IN_MEMORY, ci=True),
    ], [
        Step(Tests("log"), 13, 1, variables={"CAIRN_TEST_HISTORIES": HISTORIES_OF_ETCD, "SEED": "$RUN_SEED", "SEEDS": "5", **IN_MEMORY},
             tools=[f"etcd-{version}" for version in HISTORY_ETCDS], release=True),
    ]),
    "etcd-suites": Suite("etcd's own black-box suites", ["etcd", "etcd-3.6.17", "etcd-suites"], long=[
        # Their tests start hundreds of processes within fixed times, two tests at once.
        Step(f"{ETCD_SUITES} common", 12, 2, "common"),
        Step(f"{ETCD_SUITES} e2e", 12, 2, "e2e"),
        Step(f"{ETCD_SUITES} robustness", 6, 2, "robustness", release=True),
    ]),
    "day": Suite("No limit stops an honest client, also behind Caddy, HAProxy and nginx", ["etcd", "day"], [
        Step(f"{EXEC} day", 1.2),
    ], [
        Step(f'{EXEC} day --pairs --seed "$RUN_SEED"', 10),
        Step(f'{EXEC} day --proxies "$CACHE/proxies"', 0.7, 2, "proxies", tools=["proxies"]),
    ]),
    "failover": Suite("etcdctl and the gRPC proxy survive the failure of a member as etcd's do",
        ["etcd"], long=[Step(f'{EXEC} failover --seed "$RUN_SEED"', 6)]),
    "sick-member": Suite("Clients fare no worse than with etcd beside a member in a bad state", ["etcd", "sick-member"], [
        Step(f"{EXEC} sick-member restarted cut-off", 1, 0.4, variables=IN_MEMORY, ci=True),
    ], [
        Step(f"{EXEC} sick-member", 8, LIGHT, "states", IN_MEMORY, ["strace"], release=True),
        Step(f"{EXEC} sick-member {API_SERVER}", 5, LIGHT, "kubernetes", IN_MEMORY, ["kubernetes"]),
    ], paths="crates/member/grpc/src/leader.rs crates/net/transport/src/early.rs crates/net/tls/src/early.rs"),
    "layouts": Suite("This release and the last one serve the same member from any directories", ["etcd", "release"], long=[
        Step(f'{EXEC} layouts --seed "$RUN_SEED"', 2.5, 2, variables=IN_MEMORY, release=True),
    ]),
}

LIBRARIES = {
    "clients": Suite("Old Go clients, those for Python and Node.js, and Patroni",
        ["clients"], [Step(f"{EXEC} clients", 0.7, LIGHT)],
        paths="proto/ crates/member/web/src/"),
    "rust-client": Suite("Every call of the crate etcd-client",
        RUST, [Step(Tests("rust-client"), 0.4, LIGHT)], [Step(Tests("rust-client"), 0.5, LIGHT, variables=THREE)]),
    "recipes": Suite("The programs of docs/recipes, on Cairn and on etcd",
        ["etcd", "recipes"], [Step(f"{EXEC} recipes", 0.3, builds="--example=queue")], paths="docs/recipes"),
    "wrappers": Suite("The Python and Go wrappers of `cairn dev`",
        [], [Step(f"{EXEC} wrappers", 0.9, LIGHT)],
        paths="scripts/package"),
    "move": Suite("A move to three replicas and back, under etcd's Go client", ["move"], [
        Step(f"{EXEC} move --credentials passwords", 0.9),
    ], [
        Step(f"{EXEC} move", 2, 1, "clients"),
        Step(f"{EXEC} move {API_SERVER}", 2, 1, "kubernetes", tools=["kubernetes"]),
    ], paths="crates/member/server/src/replicas tests/common/ tests/etcd/day/routes.py"),
}

KUBERNETES = {
    "apiserver": Suite("Kubernetes' storage tests; tenants, recoveries and an undo under API servers", long=[
        Step(f"{EXEC} kubernetes-storage {BINARY}", 6, 1, "storage", tools=["kubernetes-storage"], release=True),
        Step(f"{EXEC} kubernetes-tenants {BINARY} {API_SERVER}", 5, 1, "tenants", tools=["etcd", "kubernetes"], release=True),
        Step(f"{EXEC} kubernetes-recovery {BINARY} {API_SERVER}", 3, LIGHT, "recovery", tools=["kubernetes"], release=True),
        Step(f"{EXEC} kubernetes-undo {BINARY} {API_SERVER}", 5, LIGHT, "undo", tools=["kubernetes"], release=True),
    ]),
    "kubeadm": Suite("The guides for kubeadm and Helm, with real kubelets", ["kubeadm"], long=[
        Step(f"{KUBEADM} scale restore", 4, 1, "helm", release=True),
        Step(f"{KUBEADM} --except scale restore", 16, ALONE, "rest"),
        Step(f"{KUBEADM} --helm=4 scale broken owners pause restore", 9, 1, "helm-4"),
    ]),
    "chart": Suite("What the Helm chart renders with Helm 3 and 4", ["helm", "helm-4"], [
        Step(f'{EXEC} chart "$(scripts/install/helm {major})"', 0.5, LIGHT, f"helm-{major}") for major in (3, 4)
    ], paths="scripts/kubernetes/ scripts/install/helm docs/reference/alerts.yml"),
    "chart-pods": Suite("The chart's pods and Jobs as processes", ["helm"], long=[
        Step(f'{EXEC} chart-pods "$(scripts/install/helm)" "$CAIRN_BIN"', 2, LIGHT, release=True),
    ]),
    "production": Suite("Background work harms no client, with every feature on", ["production"], [
        Step(f"{EXEC} production", 3.8, ALONE),
    ], [
        Step(f"{EXEC} production --minutes 5 --upgrade --runbooks", 14, ALONE, "runbooks", tools=["release"], release=True),
        Step(KEPT_DATA, 5, 1, "data"),
        Step(f"{EXEC} production --long", 75, ALONE, tools=["release"]),
    ], paths="docs/by-hand.md tests/common/control_plane.py"),
    "memory": Suite("The heap does not grow under the load of `production`", ["production"], long=[
        Step(f"{EXEC} production --memory", 5, 1, "bounded"),
        Step(f"{EXEC} production --memory --planted", 5, 1, "planted"),
    ]),
    "diagnosis": Suite("The operator's commands name a planted cause of slowness", ["etcd", "kubernetes"], long=[
        Step(f'{EXEC} diagnosis --seed "$RUN_SEED" --logs "$LOGS/diagnosis"', 9, ALONE, variables=IN_MEMORY),
        Step(f"{EXEC} many-clients", 0.5, ALONE, "many-clients"),
    ]),
    "backup-outages": Suite("`cairn status` reports each outage of a share or a bucket within a minute", ["kubernetes"], long=[
        Step(f"{EXEC} backup-outages {BINARY} {API_SERVER}", 5, LIGHT, "share"),
        Step(f'{EXEC} backup-outages {BINARY} {API_SERVER} --seaweedfs "$(scripts/install/stores)/weed"', 5, LIGHT, "bucket",
             tools=["stores"]),
    ]),
}

MACHINES = {
    "guides": Suite("The guides that need Debian machines or Docker, and `cairn apply`", ["etcd", "etcd-3.5.1", "docker", "prometheus"], [
        Step(f"{EXEC} guides {BINARY} --part docker", 1.2, LIGHT, "docker", ci=True),
        Step(f"{EXEC} guides {BINARY} --part rest", 4, 1, "rest", tools=["machine"]),
    ], [
        Step(f"{EXEC} guides {BINARY} --part docker && {EXEC} guides {BINARY} --part rest", 5, tools=["machine", "release"]),
        Step(f"{EXEC} guides {BINARY} --part apply", 10, ALONE, "apply", tools=["machine", "release"], release=True),
    ], paths="""docs/ crates/cairn/src/ scripts/package scripts/debian/ scripts/systemd/
        scripts/container/ scripts/install/machine"""),
    "packages": Suite("The archive, the image, the wheel and the Debian packages", ["etcd"], [
        Step(f"{EXEC} packages {BINARY} --offline", 1.2, LIGHT),
    ], [
        Step(f'{EXEC} packages {BINARY} --before "$CAIRN_RELEASED_BIN"', 4, 1, "upgrade", tools=["machine", "release"], release=True),
        Step(f'{EXEC} packages {BINARY} --before "$CAIRN_RELEASED_BIN" --git --offline', 12, 2, "git", tools=["release"]),
    ], paths="scripts/package scripts/notices scripts/debian/ scripts/systemd/ scripts/container/ Cargo."),
    "power-cuts": Suite("A power cut loses nothing on ext4 and XFS", ["guest"], long=[
        Step(POWER_CUTS, 7, 1, "phases", release=True),
        Step(f"{POWER_CUTS} --phase writes --planted", 1.5, 1, "planted", release=True),
    ]),
    "old-servers": Suite("glibc 2.17 and the system calls of Linux 3.10",
        ["etcd"], long=[Step(f"{EXEC} old-servers", 6, 2)]),
    "arm64": Suite("Released data and mixed clusters under QEMU", ["arm64"], long=[
        Step("cargo test --workspace --locked --test smoke", 3, 2, "smoke", ON_ARM64, builds="--test=smoke"),
        Step(f'{EXEC} arm64 "$CAIRN_BIN" "$CAIRN_ARM64_BIN"', 2, 2, "data"),
        Step(Tests("cluster", ["replicas::directories_of"]), 1, 2, "replicas", ON_ARM64),
        # The last release is built for amd64, so each directory changes its architecture three times.
        Step(Tests("cluster", ["upgrade::"], are_long=True), 2, 2, "upgrade", ON_ARM64, ["release"]),
    ]),
}

BROWSER = {
    "console": Suite("Every screen of the console, and the report of the fault test",
        ["chromium", "playwright", "proxies"], [Step(f"{EXEC} console", 5.4)],
        paths="tests/browser/ crates/member/grpc/src/inspect"),
}

SIMULATION = {
    "simulate": Suite("Whole clusters under simulated faults, with new seeds", long=[
        # Six of its minutes compile the simulator.
        Step(f'{EXEC} simulate 300 1000000 "$RUN_SEED"', 11, 2, "clusters"),
        Step(f'{SIM} replicas "$RUN_SEED"', 1, 1, "replicas", tools=["optimised"]),
    ]),
    "seeds": Suite("All fixed seeds of the models and simulators; `cargo test` runs a sample", long=[
        Step("cargo test --workspace --locked --tests --no-fail-fast --config=profile.dev.package.sim.opt-level=2",
             13, 2, variables={"SEEDS": "all"}, release=True),
    ]),
    "planted": Suite("The simulators and models find each planted bug", ["optimised"], long=[
        Step(f"{SIM} planted --seconds 300", 5, 2, "clusters", release=True),
        Step(f"{SIM} core planted --for 300", 2, 1, "raft", release=True),
        Step(AGING_FAULTS, 3.6, 1, "aging", IN_MEMORY, release=True),
        Step(Tests("crates", ["the_model_finds_each_planted_fault"], are_long=True), 1, 1, "backups", release=True),
    ]),
    "aging": Suite("Retentions, leases and backups through 400 simulated days",
        ["optimised"], long=[Step(f'{AGING} "$RUN_SEED"', 3, 2, variables=IN_MEMORY, release=True)]),
    "bit-flips": Suite("Flipped bits in a member's files are detected", ["optimised"], long=[
        Step(Tests("server-tests", ["bit_flips::"]), 3, 1, "member", {"SEED": "$RUN_SEED", "SEEDS": "5000", **IN_MEMORY}, release=True),
        Step(Tests("backend-tests", ["compression::"], are_long=True), 3, 1, "compressed"),
    ]),
    "model": Suite("Spin checks every state of a model of Raft",
        ["spin"], long=[Step(f"{EXEC} model", 3.3, release=True)]),
    "fuzz": Suite("Every parser of untrusted input; `cargo test` replays the corpora",
        ["fuzz"], long=[Step(f"{EXEC} fuzz", 11)]),
}

REPOSITORY = {
    "manual": Suite("The manual's commands, links and generated pages",
        RUST, [Step(Tests("manual"), 0.4, LIGHT, ci=True)],
        paths="README.md ARCHITECTURE.md .github/CONTRIBUTING.md docs/ tests/README.md tests/correctness.md "
              "tests/linearizability.md tests/reference.md tests/machines/guides/pages.py"),
    "site": Suite("The links and anchors of the manual as a site",
        ["mdbook"], [Step(f"{EXEC} site-links", 0.1, LIGHT, ci=True)],
        paths="README.md ARCHITECTURE.md docs/ scripts/site scripts/mdbook/ scripts/install/mdbook scripts/package"),
    "documentation": Suite("rustdoc of all crates has no warnings", long=[
        Step("cargo doc --workspace --no-deps --locked --quiet --lib --bins --example map", 4, 2,
             variables={"RUSTDOCFLAGS": "-D warnings"}),
    ]),
    "publish": Suite("The Raft crates can be published", long=[
        Step("cargo publish --dry-run --package cairn-raft --package cairn-raft-io --locked --allow-dirty",
             variables={"RUSTC_WORKSPACE_WRAPPER": ""}, release=True),
    ]),
    "tour": Suite("`production` runs every command and console screen",
        [], [Step("python3 -B -m unittest tests.kubernetes.production.test_tour", 0.01, LIGHT, ci=True)],
        paths="docs/reference/commands.md crates/member/web/console/ tests/kubernetes/production/"),
    "workflows": Suite("The GitHub workflows and scripts/release",
        ["actionlint"], [Step(f'{EXEC} workflows "$(scripts/install/actionlint)"', 0.1, LIGHT, ci=True)],
        paths=".github/ docs/CHANGELOG.md scripts/release scripts/dev/advisories"),
    "selftest": Suite("The table of suites, its budgets and its runner",
        [], [Step(f"{EXEC} selftest", 0.3, LIGHT, ci=True)], paths="scripts/ tests/"),
}

# fmt: on

# Each group has the folder of its name in tests/.
GROUPS = {
    "processes": Group("only Cairn and a few small tools", PROCESSES),
    "etcd": Group("a real etcd to compare with", ETCD),
    "libraries": Group("client libraries in Go, Python, JavaScript and Rust", LIBRARIES),
    "kubernetes": Group("kube-apiserver, kubelets or Helm", KUBERNETES),
    "machines": Group("containers, virtual machines or another platform", MACHINES),
    "browser": Group("Chromium", BROWSER),
    "simulation": Group("only CPU time", SIMULATION),
    "repository": Group("little beyond the repository's files", REPOSITORY),
}
SUITES = {name: suite for group in GROUPS.values() for name, suite in group.suites.items()}
GROUP_OF = {name: folder for folder, group in GROUPS.items() for name in group.suites}


def suites_of(manifest: pathlib.Path) -> list[str]:
    return list(tomllib.loads(manifest.read_text())["package"].get("metadata", {}).get("suites", []))


# The suites of each crate, by its folder.
CRATES = {
    f"{manifest.parent.relative_to(ROOT)}/": suites_of(manifest)
    for pattern in ("crates/*/Cargo.toml", "crates/*/*/Cargo.toml")
    for manifest in ROOT.glob(pattern)
}


def steps() -> list[Step]:
    """The steps of all suites, each with all its tools, and named SUITE.STEP unless it is the only one of its suite."""
    found = []
    for name, suite in SUITES.items():
        short = [dataclasses.replace(step, release=not step.ci) for step in suite.short]
        long = [dataclasses.replace(step, is_long=True) for step in suite.long]
        for step in short + long:
            own_name = step.name or ("long" if step.is_long else "short")
            full_name = f"{name}.{own_name}" if len(short) + len(long) > 1 else name
            found.append(dataclasses.replace(step, name=full_name, tools=[*suite.tools, *step.tools]))
    return found


def sources(suite: str) -> tuple[str, ...]:
    """The prefixes of the paths of a suite's own code."""
    return tuple(f"tests/{GROUP_OF[suite]}/{name}" for name in (suite, suite.replace("-", "_")))


def affected(path: str) -> frozenset[str]:
    """The suites that run before a change of this file is pushed."""
    return frozenset(
        name for name, suite in SUITES.items() if path.startswith((*sources(name), *suite.paths.split()))
    ).union(*(suites for folder, suites in CRATES.items() if path.startswith(folder)))
