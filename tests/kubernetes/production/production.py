"""Runs three members and a standby as docs/by-hand.md sets them up, with every feature on: mutual TLS, passwords,
backups with the drill, kept history, tenants, compression on two members, and the manual's memory, above which a watchdog
kills. A real kube-apiserver runs on them, beside 100 Go clients with sessions, and pods with rollouts, calms and compactions.
The members are 2 ms from each other, and 40 ms from the standby. They start a year old, and serve every command and
console screen in that state.

  scripts/test/system exec production            350 MB for about three minutes
  scripts/test/system exec production --long     1 GB for an hour, then a rollback, an upgrade and the runbooks; needs 35 GB in TMPDIR
  scripts/test/system exec production --memory   bursts for about five minutes, after which the heap must not have grown
  scripts/test/system exec production --data DIR 20 GB for an hour; the next run continues with the same data

It prints each criterion with its figure, and keeps the logs if one fails. It needs root, for network namespaces.
"""

import argparse
import base64
import contextlib
import dataclasses
import fcntl
import http.client
import json
import math
import os
import pathlib
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.common.members import NOISE
from tests.common.suite import NOT_YET, finish, isolate, skip, until
from tests.kubernetes.production import age, leaks, network
from tests.kubernetes.production.deployment import CONTAINER, HOSTS, MEMBERS, MIB, Deployment
from tests.kubernetes.production.monitor import JOBS, REVISION, SAVED, Monitor
from tests.kubernetes.production.runbooks import Runbooks
from tests.kubernetes.production.tour import Steps, Tour
from tests.kubernetes.production.traffic import Controller, GoClients

CLIENTS = 100
COMPRESSED = ["m1", "m2"]
# docs/reference/sizing.md promises that this many times the quota is enough.
DISK_FACTOR = 4
# The seconds after which a step counts as hung, and for which the load goes on while a job has not run.
HUNG = 900
OVERTIME = 300
PODS_PER_GB = 100_000
# The limit for a database, over the pods and their history.
PACKED = 1.5
# The server at which load.go plants a leak, and its bytes per request.
LEAKING, LEAK = "m2", 100


@dataclasses.dataclass(frozen=True)
class Form:
    # The pods, and how many of them are created in a second.
    pods: int
    fill: int
    quota: int
    # The time under load with all pods, and that between two lines of progress.
    seconds: int
    progress: int
    # The pods that a rollout replaces in a second, each with three writes.
    rate: int
    # The seconds between two writes of each Go client.
    pause: float
    # It runs on the shared machines of CI, which can stall any process for seconds.
    shares_machine: bool
    # The cluster grows from one member, and goes through runbooks.py at the end.
    has_runbooks: bool = False
    # The steps of each burst. With bursts, all requests are logged and backups are encrypted.
    burst: int = 0
    is_planted: bool = False
    # The data stay for the next run. No operator defragments, which would hide their growth.
    is_kept: bool = False
    # The seconds between two restarts of a member, or 0.
    end_every: int = 0
    longest_cycle: int = 300
    # This is also the pause between the steps of a scrub.
    scrub_interval: str = "40ms"

    @property
    def finds_leaks(self) -> bool:
        """Clients come and go, and leaks.py judges the servers."""
        return self.is_kept or self.burst > 0

    @property
    def scale(self) -> int:
        """The memory of the manual, the schedules and the limits of time are for up to 2 GB."""
        return math.ceil(self.pods / (2 * PODS_PER_GB))

    @property
    def cycle(self) -> int:
        """The seconds of a rollout and its calm. The other intervals follow from it."""
        return min(self.longest_cycle, max(40, self.seconds // 4))

    @property
    def compaction(self) -> int:
        """Clients compact after one or two of these intervals, so that older versions are only kept history."""
        return self.cycle // 3

    def settings(self) -> dict[str, str]:
        patience = {"election-timeout": "5000", "replica-max-lag": "25s"} if self.shares_machine else {}
        # Full backups need a pause of a minute.
        jobs = max(40, self.cycle) * math.ceil(self.scale / 3)
        return patience | {
            "quota-backend-bytes": str(self.quota),
            "keep-history": f"{self.cycle}s",
            "backup-schedule": f"{jobs * 3 // 2}s",
            "backup-retention": "2",
            "backup-drill-schedule": f"{jobs * 8 // 5}s",
            "corrupt-check-time": f"{jobs * 5 // 2}s",
            "scrub-interval": self.scrub_interval,
        }


SHORT = Form(pods=35_000, fill=1500, quota=1024 * MIB, seconds=140, progress=20, rate=40, pause=15, shares_machine=True)
LONG = Form(
    pods=100_000, fill=800, quota=3072 * MIB, seconds=3600, progress=60, rate=160, pause=5, shares_machine=False
)
MEMORY = dataclasses.replace(
    SHORT,
    pods=500,
    quota=512 * MIB,
    seconds=240,
    progress=60,
    pause=30,
    burst=6000,
    longest_cycle=9,
    scrub_interval="1s",
)


class Run:
    def __init__(self, deployment: Deployment, form: Form) -> None:
        self.deployment, self.form = deployment, form
        self.monitor = Monitor(deployment)
        self.clients = GoClients()
        self.controller = Controller(self.monitor)
        # A procedure that asks for another leader adds to this.
        self.asked_elections = 0
        self.first_leaders = 0
        self.cycles = 0
        self.tour: Tour | None = None

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Records an error of the block, so that the run goes on."""
        began = time.monotonic()
        try:
            yield
            self.monitor.log(f"{name}: {time.monotonic() - began:.0f} s")
        except (RuntimeError, OSError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
            self.monitor.fail("steps", f"{name}: {error}")

    def wait(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + HUNG * self.form.scale
        while not is_done():
            if self.monitor.failures["alive"]:
                raise RuntimeError("abandoned, because a server is down")
            if time.monotonic() > deadline:
                raise RuntimeError(f"not done after {HUNG * self.form.scale} s")
            time.sleep(0.25)

    def load(self, *words: object) -> None:
        """Runs a command of load.go."""
        self.clients.send(*words)
        self.wait(self.clients.is_done)

    def follow(self, steps: Steps) -> None:
        for title, step in steps.items():
            try:
                step()
            except NOT_YET as error:
                raise RuntimeError(f"{title}: {error}") from error

    def set_up(self, go: str, kubernetes: pathlib.Path, released: pathlib.Path | None) -> None:
        deployment, form, monitor = self.deployment, self.form, self.monitor
        deployment.server_binary = released or deployment.binary
        for name in COMPRESSED:
            deployment.own_settings[name]["compression"] = "zstd"
        for name in HOSTS if form.burst else []:
            deployment.own_settings[name] |= {
                "access-log": str(deployment.data / f"{name}-access.log"),
                "access-log-level": "all",
                "backup-compression": "zstd",
                "backup-key-file": str(deployment.folder / "secret"),
            }
        if form.has_runbooks:
            deployment.run_alone("m1")
        notes = [] if form.finds_leaks else age.write_year(deployment, go)
        if notes:
            age.backdate(deployment, notes)
            monitor.log(f"the members have a year of {len(notes)} entries")
        deployment.start(MEMBERS, form.settings())
        deployment.start(["standby"], form.settings())
        deployment.add_tenants(form.quota)
        for binary in [deployment.binary, released, deployment.binary] if released else []:
            deployment.roll_out(binary)
            monitor.log(f"all servers run {binary}")
        monitor.scrape()
        self.first_leaders = self.elections()
        monitor.every(5, monitor.scrape)
        monitor.every(form.progress, self.print_progress)
        if notes:
            # The first compaction of kube-apiserver ends the history of that year.
            with self.step("run every command and console screen"):
                self.tour = Tour(deployment, notes, is_aged=True)
                self.follow(self.tour.everything())

        key = self.controller.start(deployment.start_api_server(kubernetes, form.compaction), max(0.5, form.pause / 10))
        pod = base64.b64decode(json.loads(deployment.command("ctl", "get", key, "-wjson"))["kvs"][0]["value"])
        template = deployment.folder / "pod"
        template.write_bytes(pod)
        monitor.log(f"kube-apiserver is ready; filling up to {form.pods} pods of {len(pod)} bytes")
        flags = [f"--pod={template}", f"--keep-history={form.cycle}s", f"--compaction={form.compaction}s"]
        self.clients.start(deployment, [go, f"--pause={form.pause}s", *flags])
        self.load("fill", form.pods, form.fill)
        # A run on an empty database proves nothing.
        monitor.count_from_now()
        # The members do not wait for the standby, so a bulk load leaves it behind.
        self.wait(lambda: deployment.is_ready("standby") and deployment.metrics("standby")[REVISION] >= monitor.filled)

    def work(self, operator: ThreadPoolExecutor) -> None:
        end = time.monotonic() + self.form.seconds
        self.monitor.log(f"starting {CLIENTS} clients")
        self.load("start", CLIENTS)
        if self.form.burst:
            # This and the next burst fill the 4 MiB of entries that a server keeps for replicas.
            self.load("burst", self.form.burst)
            self.cycle(lambda: True)
        if self.form.finds_leaks:
            self.load("visit", 10)
            # Samples of another size are not comparable.
            path = self.deployment.folder / f"samples-{self.form.pods}.tsv"
            self.monitor.record(path, max(2, self.form.cycle // 30), self.form.cycle if self.form.is_kept else 0)
        if self.form.burst:
            for turn in range(max(4, self.form.seconds // 60)):
                self.burst(turn)
            self.wait(self.have_jobs_run)
        elif self.form.is_kept:
            restarts = operator.submit(self.restart_members, end)
            while time.monotonic() < end:
                self.cycle(lambda: time.monotonic() >= end)
            restarts.result()
        else:
            self.work_until_all_jobs_have_run(operator, end)

    def have_jobs_run(self) -> bool:
        return all(self.monitor.runs().values()) and self.monitor.has_drilled_all()

    def burst(self, turn: int) -> None:
        """Each one has the same requests, however slow the machine is, and ends with a cycle without their history."""
        self.operate(turn)
        self.load("burst", self.form.burst, LEAK * self.form.is_planted)
        self.monitor.scrape()
        revision = self.monitor.highest(REVISION)
        self.wait(lambda: self.monitor.highest("etcd_debugging_mvcc_compact_revision") >= revision)
        self.cycle(lambda: False)

    def restart_members(self, end: float) -> None:
        every, turn = self.form.end_every, 0
        while every and time.monotonic() + every < end and not self.monitor.stopped.wait(every):
            name, how = MEMBERS[turn % len(MEMBERS)], signal.SIGTERM if turn % 2 else signal.SIGKILL
            with self.step(f"restart {name} with {how.name}"):
                self.deployment.processes[name].restart(how)
            turn += 1

    def work_until_all_jobs_have_run(self, operator: ThreadPoolExecutor, end: float) -> None:
        """Alternates rollouts and calms, while the operator goes through the procedures in every third cycle."""
        procedures = operator.submit(self.operate, 0)

        def is_over() -> bool:
            overtime = time.monotonic() - end
            return overtime >= 0 and procedures.done() and (self.have_jobs_run() or overtime > OVERTIME)

        while not (self.cycles and is_over()):
            if self.cycles and self.cycles % 3 == 0 and procedures.done() and time.monotonic() < end:
                procedures.result()
                procedures = operator.submit(self.operate, self.cycles // 3)
            self.cycle(is_over)
        procedures.result()

    def cycle(self, is_over: Callable[[], bool]) -> None:
        end = time.monotonic() + self.form.cycle
        self.controller.is_rolling_out = True
        self.load("rollout", self.form.rate * self.form.cycle // 5, self.form.rate)
        self.controller.is_rolling_out = False
        self.cycles += 1
        self.wait(lambda: time.monotonic() >= end or is_over())

    def operate(self, turn: int) -> None:
        for procedure in PROCEDURES:
            if not self.monitor.stopped.is_set():
                with self.step(procedure.__name__.replace("_", " ")):
                    procedure(self, turn)

    def verify(self) -> None:
        with self.step("check the pods of kube-apiserver"):
            self.controller.verify()
        with self.step("check the data of the Go clients"):
            self.load("finish")
        with self.step("check the compression"):
            if plain := [name for name in COMPRESSED if not self.deployment.metrics(name).get(SAVED)]:
                raise RuntimeError(f"it saves nothing on {plain}")
        if self.form.finds_leaks:
            with self.step("compare the hashes"):
                until("the members have the same compaction", self.compare_hashes, HUNG * self.form.scale)
        if self.form.is_kept:
            with self.step("check that the databases are packed"):
                self.check_packing()
        with self.step("cairn status"):
            print(self.deployment.command("status"), flush=True)
        self.monitor.scrape()

    def compare_hashes(self) -> bool:
        """Returns false if a compaction came in between."""
        words = ["ctl", "endpoint", "hashkv", "-wjson", f"--rev={self.deployment.metrics('m1')[REVISION]:.0f}"]
        with ThreadPoolExecutor() as pool:
            outputs = pool.map(lambda name: self.deployment.command(*words, at=name), MEMBERS)
            hashes = [json.loads(output)[0]["HashKV"] for output in outputs]
        are_comparable = len({one["compact_revision"] for one in hashes}) == 1
        if are_comparable and len({one["hash"] for one in hashes}) > 1:
            self.monitor.fail("data", f"the hashes differ: {hashes}")
        return are_comparable

    def check_packing(self) -> None:
        """A database keeps the space of its history, which is at most the pods that two cycles write."""
        form = self.form
        words = ["ctl", "get", "/fleet/", "--prefix", "--limit=1", "-wjson"]
        pods = json.loads(self.deployment.command(*words))["count"]
        versions = pods + 2 * form.cycle * (2 * form.rate / 5 + 30 / form.pause)
        limit = PACKED * versions * (self.deployment.folder / "pod").stat().st_size + 16 * MIB
        size = max(self.deployment.metrics(name)["etcd_mvcc_db_total_size_in_bytes"] for name in MEMBERS)
        self.monitor.log(f"the largest database has {size // MIB:.0f} MiB, of at most {limit // MIB:.0f}")
        if size > limit:
            raise RuntimeError("it is too large")

    def follow_runbooks(self, released: pathlib.Path | None) -> bool:
        """Returns whether all have worked. Each needs the cluster that the last one has left."""
        runbooks = Runbooks(self.deployment, self.form.settings(), self.clients, released)
        chosen = runbooks.upgrades() if released else []
        if self.form.has_runbooks:
            chosen += runbooks.others()
        for runbook in chosen:
            with self.step(runbook.__name__.replace("_", " ")):
                runbook()
            if self.monitor.failures["steps"]:
                return False
        print(f"ok: the runbooks end with three voters and a standby; planned ones keep {runbooks.sessions} sessions")
        return True

    def elections(self) -> int:
        return self.monitor.highest("etcd_server_leader_changes_seen_total") - self.first_leaders

    def requests(self) -> str:
        report = self.clients.report
        failed = sum(report.failures.get("requests", {}).values())
        go = f"{report.checks.get('requests', 0)} of Go clients ({failed} failed, slowest {report.slowest:.1f} s)"
        return f"{go}, {self.controller.requests} to kube-apiserver"

    def print_progress(self) -> None:
        monitor = self.monitor
        monitor.log(f"peak memory {sizes(monitor.memory)}; disk {sizes(monitor.disk)}; requests: {self.requests()}")

    def judge(self) -> bool:
        """Prints each criterion with its figure and its failures. Returns whether all are met."""
        monitor, report = self.monitor, self.clients.report
        failures, runs = monitor.failures, monitor.runs()
        disk, limit = DISK_FACTOR * self.form.quota, self.deployment.memory_limit
        for criterion, counts in report.failures.items():
            failures[criterion] += [f"{what} ({count} times)" for what, count in counts.items()]
        failures["memory"] += [f"{name} exceeds it" for name, peak in monitor.memory.items() if peak > limit]
        failures["disk"] += [f"{name} exceeds it" for name, peak in monitor.peak_disk.items() if peak > disk]
        failures["jobs"] += [f"{job} has not run" for job, count in runs.items() if not (count or self.form.is_kept)]
        if absent := [job for job in JOBS if job not in runs]:
            failures["jobs"].append(f"cairn_background_runs_total lacks {', '.join(absent)}")
        if not (monitor.has_drilled_all() or self.form.is_kept):
            failures["backups"].append(f"no drill has restored revision {monitor.filled}, which has all pods")
        if monitor.backup_lag > OVERTIME:
            failures["backups"].append("the backups do not keep up")
        if self.elections() > self.asked_elections:
            failures["leader"].append(f"{self.asked_elections} were asked for")
        checks = {name: report.checks.get(name, 0) for name in ("leases", "history", "data", "events")}
        for criterion in (name for name, count in checks.items() if not count):
            failures[criterion].append("the run has ended before this was checked")
        criteria = {
            "steps": f"every step completes: {self.cycles} rollouts",
            "requests": f"no request fails: {self.requests()}",
            "leases": f"no lease is lost: {checks['leases']} checks",
            "history": f"no history is lost: {checks['history']} reads, up to {self.form.cycle} s back",
            "data": f"no write is lost: {checks['data']} checks",
            "events": f"no event is lost: {checks['events']} events",
            "alive": f"no server exits, or is killed at {self.deployment.container // MIB} MiB",
            "memory": f"peak memory is within --memory-limit, {limit // MIB} MiB: {sizes(monitor.memory)}",
            "disk": f"peak disk use is within {disk // MIB} MiB: {sizes(monitor.peak_disk)}",
            "leader": f"no leader changes unasked: {self.elections()} changes",
            "backups": f"backups work: at most {monitor.backup_lag:.0f} s behind, drilled to revision {monitor.drilled}",
            "jobs": "jobs run with all data: " + ", ".join(f"{job} {runs.get(job, '?')}" for job in JOBS),
        }
        for criterion in ("requests", "leader") if self.form.end_every else ():
            failures.pop(criterion, None)
            print(f"not judged, because members restart: {criteria.pop(criterion)}")
        for name in HOSTS if self.form.finds_leaks else []:
            criteria |= self.judge_growth(name)
        for criterion, figure in criteria.items():
            print(f"{'FAILED' if failures[criterion] else 'ok'}: {figure}", *failures[criterion], sep="\n    ")
        return not any(failures.values())

    def judge_growth(self, name: str) -> dict[str, str]:
        """Returns further criteria, and records their failures."""
        own, earlier = self.monitor.series[name], self.monitor.earlier[name]
        slack = leaks.STEADY_SLACK if self.form.is_kept else 1
        figures = {"heap, in bytes per request": (leaks.heap_growth(own, slack), leaks.BYTES_PER_REQUEST)}
        if self.form.is_kept:
            figures["heap over all runs"] = leaks.heap_growth(earlier + own, slack), leaks.BYTES_PER_REQUEST
            figures["disk use over all runs, as a factor"] = leaks.disk_growth(earlier + own), leaks.DISK_GROWTH
        must_grow = self.form.is_planted and name == LEAKING
        criteria = {}
        for what, (growth, limit) in figures.items():
            title = f"the growth of {name}'s {what}"
            if growth is None and self.form.is_kept:
                print(f"not judged, because of too few requests: {title}")
                continue
            figure = "too few requests" if growth is None else f"{growth:.2f}"
            criteria[title] = (
                f"{title}: {figure} ({'the planted leak must exceed' if must_grow else 'at most'} {limit:g})"
            )
            if growth is None or (growth > limit) != must_grow:
                self.monitor.failures[title].append("see the samples beside the logs")
        return criteria


def save_a_snapshot(run: Run, turn: int) -> None:
    file = run.deployment.data / "snapshot.db"
    run.deployment.command("ctl", "snapshot", "save", str(file), at=member(run, turn + 1))
    file.unlink()


def defragment(run: Run, turn: int) -> None:
    run.deployment.command("ctl", "defrag", at=member(run, turn))


def inspect_the_cluster(run: Run, _turn: int) -> None:
    if run.tour:
        run.follow(run.tour.reads())


# What an operator does under load, in this order. `turn` counts the earlier runs of the procedure.
PROCEDURES: list[Callable[[Run, int], None]] = [save_a_snapshot, defragment, inspect_the_cluster]


def member(run: Run, turn: int) -> str:
    """Each member in turn, the leader first."""
    names = sorted(MEMBERS, key=lambda name: -run.deployment.metrics(name)["etcd_server_is_leader"])
    return names[turn % len(names)]


def sizes(by_server: dict[str, int]) -> str:
    return ", ".join(f"{name} {size // MIB}" for name, size in list(by_server.items())) + " MiB"


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise ValueError
    return float(text)


def form_of(options: argparse.Namespace) -> Form:
    form = LONG if options.long or options.data else MEMORY if options.memory else SHORT
    form = dataclasses.replace(form, has_runbooks=options.long or options.runbooks, is_planted=options.planted)
    if options.minutes is not None:
        form = dataclasses.replace(form, seconds=60 * options.minutes)
    if options.data:
        form = dataclasses.replace(
            form, is_kept=True, shares_machine=True, end_every=int(60 * (options.end_every or 0))
        )
    if gigabytes := options.gigabytes or 20 * form.is_kept:
        # fleet.go has 500 in each namespace.
        pods = 500 * math.ceil(gigabytes * PODS_PER_GB / 500)
        form = dataclasses.replace(form, pods=pods, quota=int((4 * gigabytes + 8) * 1e9))
    if rate := options.rate or 500 * form.is_kept:
        # Rollouts make a fifth of the requests. In each pause, a client makes two, and 30 pods are updated.
        form = dataclasses.replace(form, rate=math.ceil(rate / 3), pause=(2 * CLIENTS + 30) / (0.8 * rate))
    return form


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/test/system exec production", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--binary", "--cairn", type=pathlib.Path, metavar="PATH", help="[default: CAIRN_BIN, or the release build]"
    )
    forms = parser.add_mutually_exclusive_group()
    forms.add_argument("--long", action="store_true", help="run the long form")
    forms.add_argument("--memory", action="store_true", help="look for leaks")
    forms.add_argument("--data", type=pathlib.Path, metavar="DIR", help="keep the data and the logs there")
    parser.add_argument(
        "--planted", action="store_true", help=f"with --memory: find a leak of {LEAK} bytes per request"
    )
    parser.add_argument("--gigabytes", type=positive, metavar="G", help="the size of all pods [with --data: 20]")
    parser.add_argument("--rate", type=positive, metavar="N", help="requests per second [with --data: 500]")
    parser.add_argument("--end-every", type=positive, metavar="N", help="with --data: restart a member every N minutes")
    parser.add_argument("--upgrade", action="store_true", help="add upgrades from CAIRN_RELEASED_BIN, and rollbacks")
    parser.add_argument("--runbooks", action="store_true", help="add the runbooks to the short form")
    parser.add_argument("--minutes", type=int, metavar="N", help="the time under load")
    parser.add_argument("--keep", action="store_true", help="keep the logs after a success too")
    parser.add_argument("--go", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--kubernetes", type=pathlib.Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.binary.is_file():
        parser.error(f"there is no {options.binary}")
    if (options.planted and not options.memory) or (options.end_every and not options.data):
        parser.error("--planted needs --memory, and --end-every needs --data")
    if options.data and options.runbooks:
        parser.error("the runbooks would replace the cluster in --data")
    return options


def main() -> None:
    options = parse_arguments()
    form = form_of(options)
    if not os.path.exists("/dev/net/tun"):
        skip("the network between the servers needs /dev/net/tun")
        finish()
    isolate()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    released = last_release() if options.long or options.upgrade else None
    folder = pathlib.Path(options.data or tempfile.mkdtemp(prefix="cairn-production-", dir=place(form))).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise SystemExit(f"another run uses {folder}") from None
    print(f"the logs are in {folder}", flush=True)
    with contextlib.ExitStack() as stack:
        if not form.is_kept:
            stack.callback(shutil.rmtree, folder / "data")
        # The switch would need more CPU time for a burst than the servers.
        inside = None if form.burst else stack.enter_context(network.apart())
        operator = stack.enter_context(ThreadPoolExecutor(1))
        run = Run(Deployment(stack, options.binary.resolve(), folder, inside, CONTAINER * form.scale), form)
        try:
            with run.step("the run"):
                run.set_up(options.go, options.kubernetes, released)
                run.work(operator)
                run.verify()
        except KeyboardInterrupt:
            run.monitor.fail("steps", "interrupted")
        finally:
            run.monitor.stop()
        run.monitor.log(f"all servers together: {run.deployment.servers.usage()}")
        has_passed = run.judge()
        if (form.has_runbooks or released) and not run.monitor.failures["steps"]:
            has_passed &= run.follow_runbooks(released)
        warnings = last_warnings(folder)
        for process in run.deployment.processes.values() if form.is_kept else []:
            process.stop()
    if options.keep or not has_passed:
        print(*warnings, sep="\n")
    elif not form.is_kept:
        shutil.rmtree(folder)
    finish(failed=not has_passed)


def last_release() -> pathlib.Path | None:
    path = pathlib.Path(os.environ.get("CAIRN_RELEASED_BIN", ""))
    if not path.is_file():
        skip("the rollback and the upgrade need CAIRN_RELEASED_BIN, which scripts/install/release prints")
        return None
    return path.resolve()


def place(form: Form) -> str | None:
    """The search for leaks runs beside suites that stall the disk, so it prefers a file system in memory."""
    has_room = os.path.isdir("/dev/shm") and shutil.disk_usage("/dev/shm").free > 4096 * MIB
    return "/dev/shm" if form.burst and has_room and "TMPDIR" not in os.environ else None


def last_warnings(folder: pathlib.Path) -> list[str]:
    """The end of each log, since a CI job keeps only the output."""
    warnings = []
    for log in sorted(folder.glob("*.log")):
        lines = log.read_text(errors="replace").splitlines()
        warnings += [f"--- {log}", *[line[:300] for line in lines if not NOISE.search(line)][-8:]]
    return warnings
