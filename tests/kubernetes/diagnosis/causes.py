"""The causes of slowness or failure: how each is planted and healed, and what shows that it has its effect."""

import contextlib
import dataclasses
import os
import pathlib
import random
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator

from tests.common.members import Member
from tests.common.namespaces import Fault
from tests.common.processes import Process
from tests.kubernetes.diagnosis.stage import SYNC_DELAY, USUAL_JOBS, Client, Requests, Stage, is_stopped, stat

# The share of the frames that a lossy link drops, and the seconds that a distant member's links add in each direction.
LOSS, DISTANCE = 0.15, 0.05
# A throttled member gets this share of the CPU time that it has used before, in periods of so many seconds.
CPU_SHARE, CPU_PERIOD = 0.5, 0.4
LOW_TXN_OPS = "--max-txn-ops=64"
# A request that lasts so many seconds has been hurt.
SLOW = 0.1


class Round:
    """One cause on the stage. Every round has a victim and a culprit, of which a cause uses at most one."""

    def __init__(self, stage: Stage, name: str, chance: random.Random) -> None:
        self.stage, self.name, self.cause = stage, name, CAUSES[name]
        stage.reset(chance)
        self.hot_key = f"/state/{chance.choice(['cursor', 'epoch', 'offset', 'sequence'])}"
        stage.start_applications(chance, self.cause.jobs, self.hot_key)
        self.culprit: Client = stage.roaming[0]
        self.first_leader = stage.leader()
        followers = [voter for voter in stage.voters if voter is not self.first_leader]
        self.victim = self.first_leader if self.cause.hits_leader else chance.choice(followers)
        self.began = time.time()

    @contextlib.contextmanager
    def planted(self) -> Iterator[None]:
        with contextlib.contextmanager(self.cause.plant)(self.stage, self.victim):
            self.began = time.time()
            yield

    def requests(self, client: Client, *operations: str) -> Requests:
        return client.requests(self.began, *operations)

    def at_victim(self, *operations: str) -> Requests:
        return self.requests(self.stage.pinned[self.victim.name], *operations)

    def of_others(self, operation: str) -> list[Requests]:
        return [self.requests(client, operation) for client in self.stage.roaming[1:]]

    def total(self, metric: str) -> float:
        return sum(self.stage.metric(voter, metric) for voter in self.stage.voters)

    def subjects(self) -> list[str]:
        """The words by which a command can name what was planted."""
        client = [self.culprit.name, *self.culprit.facts("address")]
        return {
            "nothing": [],
            "member": [self.victim.name],
            "client": client,
            "key": [self.hot_key, *client],
            "holder": [*self.culprit.facts("lease"), *client],
        }[self.cause.subject]

    def describe(self) -> str:
        """The solution, and who was hurt."""
        stage = self.stage
        lines = [f"{self.name}: {', '.join(self.subjects()) or 'nothing is planted'}"]
        lines.append(f"leader: {self.first_leader.name} at first, {stage.leader().name} now")
        lines.append(f"Kubernetes: {self.requests(stage.nodes)}")
        lines += [f"{client.name}, at {server}: {self.requests(client)}" for server, client in stage.pinned.items()]
        lines += [f"{client.name}, at all members: {self.requests(client)}" for client in stage.roaming]
        return "\n  ".join(lines)


def nothing(_stage: Stage, _victim: Member) -> Iterator[None]:
    yield


def slow_disk(stage: Stage, victim: Member) -> Iterator[None]:
    marker = stage.folder / f"{victim.name}.slow"
    marker.touch()
    yield
    marker.unlink()


def bad_links(fault: Fault) -> Callable[[Stage, Member], Iterator[None]]:
    """The fault affects the victim's traffic with the other members, and not that with clients or the replica."""

    def plant(stage: Stage, victim: Member) -> Iterator[None]:
        with stage.network.lock:
            stage.network.between(stage.place(victim), map(stage.place, stage.voters), fault)
        yield
        stage.network.command("heal", [])

    return plant


def own_cpu_group() -> pathlib.Path:
    """The control group of this process in the hierarchy with the CPU controller."""
    mounts, groups = pathlib.Path("/proc/mounts").read_text(), pathlib.Path("/proc/self/cgroup").read_text()
    tops = re.findall(r"(\S+) cgroup \S*\bcpu\b", mounts) + re.findall(r"(\S+) cgroup2 ", mounts)
    paths = re.findall(r":\S*\bcpu\b\S*:/(.*)", groups) + re.findall("^0::/(.*)", groups, re.MULTILINE)
    if not tops or not paths:
        raise FileNotFoundError("no control groups are mounted")
    return pathlib.Path(tops[0], paths[0])


def cores_used(process: Process, seconds: float = 4) -> float:
    def used() -> float:
        return sum(map(int, stat(process)[11:13])) / os.sysconf("SC_CLK_TCK")

    before = used()
    time.sleep(seconds)
    return (used() - before) / seconds


def throttled_cpu(stage: Stage, victim: Member) -> Iterator[None]:
    """The quota follows from the victim's use, which depends on the build. Linux accepts no quota below 1 ms."""
    period = int(CPU_PERIOD * 1e6)
    quota = max(1_000, int(cores_used(victim) * CPU_SHARE * period))
    with contextlib.ExitStack() as stack:
        try:
            group = own_cpu_group() / f"cairn-diagnosis-{os.getpid()}"
            group.mkdir()
            stack.callback(group.rmdir)
            if (group / "cpu.max").exists():
                (group / "cpu.max").write_text(f"{quota} {period}")
            else:
                (group / "cpu.cfs_period_us").write_text(str(period))
                (group / "cpu.cfs_quota_us").write_text(str(quota))
            (group / "cgroup.procs").write_text(str(victim.child.pid))
            stack.callback((group.parent / "cgroup.procs").write_text, str(victim.child.pid))
        except OSError as error:
            (stage.logs / "no-cpu-quota.txt").write_text(f"The member was paused instead: {error}\n")
            stack.enter_context(contextlib.contextmanager(paused_cpu)(stage, victim))
        yield


def paused_cpu(_stage: Stage, victim: Member) -> Iterator[None]:
    """The victim runs for a fifth of each period."""
    healed = threading.Event()

    def pause() -> None:
        while not healed.wait(0.2 * CPU_PERIOD):
            victim.child.send_signal(signal.SIGSTOP)
            healed.wait(0.8 * CPU_PERIOD)
            victim.child.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=pause, daemon=True)
    thread.start()
    yield
    healed.set()
    thread.join()


def differing_setting(_stage: Stage, victim: Member) -> Iterator[None]:
    victim.command.append(LOW_TXN_OPS)
    victim.restart()
    yield
    # The next round restarts every member.
    victim.command.remove(LOW_TXN_OPS)


def frozen_member(_stage: Stage, victim: Member) -> Iterator[None]:
    victim.child.send_signal(signal.SIGSTOP)
    yield
    victim.child.send_signal(signal.SIGCONT)


def is_calm(now: Round) -> bool:
    everyone = [now.requests(client) for client in [now.stage.nodes, *now.stage.applications()]]
    return all(one.seconds and not one.errors and one.quantile(0.5) < SLOW for one in everyone)


def has_slow_syncs(now: Round) -> bool:
    syncs = "etcd_disk_wal_fsync_duration_seconds_sum"
    return now.stage.metric(now.victim, syncs) > 30 * SYNC_DELAY


def hurts_victim(now: Round) -> bool:
    return now.at_victim().quantile(0.9) > SLOW


def has_error(requests: Requests, text: str) -> bool:
    return any(text in error for error in requests.errors)


def has_large_lists(now: Round) -> bool:
    lists = now.requests(now.culprit, "list")
    return len(lists.seconds) > len(lists.errors) and lists.quantile(0.5) > SLOW


def has_stalled_watch(now: Round) -> bool:
    return is_stopped(now.culprit.process) and now.total("etcd_debugging_mvcc_pending_events_total") > 10


def has_stalled_responses(now: Round) -> bool:
    """A member streams a list, and holds about 250 kB of each that is not read."""
    return now.total('cairn_budget_used{resource="response_bytes"}') > 500e3


@dataclasses.dataclass(frozen=True)
class Cause:
    # The kind of what a diagnosis must name, as in `Round.subjects`.
    subject: str
    has_effect: Callable[[Round], bool]
    # Plants the cause at the victim, yields, and heals it.
    plant: Callable[[Stage, Member], Iterator[None]] = nothing
    hits_leader: bool = False
    # The culprit's jobs in clients.go.
    jobs: str = USUAL_JOBS


# fmt: off
CAUSES = {
    "healthy": Cause("nothing", is_calm),
    "leader-disk": Cause("member", has_slow_syncs, slow_disk, hits_leader=True),
    "follower-disk": Cause("member", has_slow_syncs, slow_disk),
    "lossy-link": Cause("member", hurts_victim, bad_links(Fault(loss=LOSS))),
    "throttled-cpu": Cause("member", hurts_victim, throttled_cpu),
    "paused-cpu": Cause("member", hurts_victim, paused_cpu),
    "large-lists": Cause("client", has_large_lists, jobs=f"{USUAL_JOBS},list"),
    "hot-key": Cause("key", lambda now: has_error(now.requests(now.culprit, "hammer"), "conflict"), jobs=f"{USUAL_JOBS},hammer"),
    "frozen-watcher": Cause("client", has_stalled_watch, jobs=USUAL_JOBS.replace("lock", "freeze")),
    "differing-setting": Cause("member", lambda now: any(has_error(one, "too many operations") for one in now.of_others("batch")),
                               differing_setting),
    "write-rate": Cause("client", lambda now: now.requests(now.culprit, "flood").quantile(0.9) > SLOW, jobs=f"{USUAL_JOBS},flood"),
    "held-lock": Cause("holder", lambda now: all(has_error(one, "deadline") for one in now.of_others("lock")),
                       jobs=USUAL_JOBS.replace("lock", "hold")),
    "frozen-member": Cause("member", lambda now: has_error(now.at_victim(), "deadline"), frozen_member),
    "distant-leader": Cause("member", hurts_victim, bad_links(Fault(delay=DISTANCE)), hits_leader=True),
    "unread-lists": Cause("client", has_stalled_responses, jobs=f"{USUAL_JOBS},ignore"),
}
# fmt: on
