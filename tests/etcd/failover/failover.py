"""Runs the commands of etcd's etcdctl and of Cairn's side by side, while a member of their cluster fails.

Each fault hits a leader and a follower. The seed chooses the member, the moment and the leases' TTL. The commands run
with all endpoints, through each program's gRPC proxy, and at a replica. All begin at the member that will fail.
The suite fails if a command of Cairn fails where etcd's succeeds. It needs root.
"""

import argparse
import concurrent.futures
import contextlib
import itertools
import pathlib
import queue
import random
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator

from tests.common.members import absolute
from tests.common.namespaces import Network
from tests.common.suite import NOT_YET, finish, free_port, isolate, until
from tests.etcd.failover import trials
from tests.etcd.failover.failing_cluster import FAULTS, SILENT, FailingCluster, ask, put
from tests.etcd.failover.trials import EVENTS, PHASES, Trial

ROUTES = {
    "direct": "lock elect observe watch keep_alive mirror_from mirror_to typed_txn reads writes",
    "proxy": "lock watch keep_alive reads writes",
    "replica": "lock watch keep_alive reads writes",
}
# A request that is sent to a silent member may be lost, and chance decides whether a client picks that member.
BY_CHANCE = {
    "frozen": {"direct-typed_txn", "proxy-writes", "proxy-lock"},
    "dropped": {"direct-typed_txn", "proxy-writes", "proxy-lock"},
    "isolated": {"direct-typed_txn", "proxy-writes", "proxy-lock", "direct-writes"},
}
# The seconds for which a silent fault lasts: more than the lease of `elect`.
SILENCE = 63
# The cases that run at once.
LANES = 3


def start_proxy(cluster: FailingCluster, system: str, server: str) -> str:
    listen = f"127.0.0.1:{free_port()}"
    flags = [f"--listen-addr={listen}", f"--endpoints={','.join(cluster.endpoints)}"]
    flags += [f"--advertise-client-url={listen}", f"--data-dir={cluster.folder / system}"]
    flags += ["--dial-keepalive-time=10s", "--dial-keepalive-timeout=6s"]
    cluster.start(f"{system}-proxy", absolute(server), "grpc-proxy", "start", *flags)
    return listen


@contextlib.contextmanager
def events(endpoint: str) -> Iterator[None]:
    """Writes a new key twice per second."""
    stop = threading.Event()

    def write() -> None:
        for number in itertools.count():
            with contextlib.suppress(*NOT_YET):
                ask(endpoint, "kv/put", key=f"{EVENTS}{number:06}".encode(), value=b"v")
            if stop.wait(0.5):
                return

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        stop.set()
        writer.join()


def run_case(
    cluster: FailingCluster, programs: dict[str, tuple[str, str]], fault: str, role: str, chance: random.Random
) -> dict[str, str]:
    """Returns the error of each trial, which is empty after a success."""
    until("there is a leader", lambda: any(map(cluster.leads, range(3))))
    at = chance.choice([at for at in range(3) if cluster.leads(at) == (role == "leader")])
    victim, healthy = cluster.endpoints[at], cluster.endpoints[at - 1]
    ttl, moment = chance.choice([10, 30] if fault in SILENT else [10]), chance.uniform(0, 10)
    listed = ",".join(chance.sample(cluster.endpoints, 3))
    put(victim, f"{EVENTS}0")
    cluster.admit_clients([at])
    running: dict[str, tuple[Trial, Iterator[None]]] = {}
    for system, (server, ctl) in programs.items():
        endpoints = {"direct": listed, "proxy": start_proxy(cluster, system, server), "replica": cluster.replica}
        for route, names in ROUTES.items():
            for name in names.split():
                trial = Trial(cluster, f"{system}-{route}-{name}", ctl, endpoints[route], victim, victim, ttl)
                running[trial.name] = trial, getattr(trials, name)(trial)
    errors = dict.fromkeys(running, "")
    phases = iter(range(1, PHASES + 1))

    def advance(name: str) -> None:
        try:
            next(running[name][1], None)
        except RuntimeError as error:
            errors[name] = str(error)

    def phase() -> None:
        with concurrent.futures.ThreadPoolExecutor(len(running)) as threads:
            list(threads.map(advance, running))
        if next(phases) <= 2 and any(errors.values()):
            raise RuntimeError(f"before the fault: { {name: error for name, error in errors.items() if error} }")

    phase()
    phase()
    cluster.admit_clients(range(3))
    for trial, _ in running.values():
        trial.healthy = healthy
    with events(healthy):
        time.sleep(moment)
        cluster.fail(at, fault)
        end = time.monotonic() + (SILENCE if fault in SILENT else ttl + 3)
        phase()
        put(healthy, "recovered")
        until("the replica writes", lambda: ask(cluster.replica, "kv/put", key=b"recovered"))
        phase()
        time.sleep(max(0, end - time.monotonic()))
    phase()
    cluster.heal(at)
    phase()
    return errors


def judge(title: str, fault: str, errors: dict[str, str]) -> bool:
    """Prints the result of a case. True if Cairn's commands are as good as etcd's."""
    names = [name.removeprefix("cairn-") for name in errors if name.startswith("cairn-")]
    failed = {system: [name for name in names if errors[f"{system}-{name}"]] for system in ("etcd", "cairn")}
    # etcd has no replicas, so a command at one is also compared with etcd's at the members.
    excused = {name for name in failed["etcd"] if name.replace("replica", "direct") in failed["etcd"]}
    worse = [name for name in failed["cairn"] if name not in excused | BY_CHANCE.get(fault, set())]
    # A comparison needs trials that etcd passes. Beside an isolated member, it fails about half.
    is_right = not worse and 3 * len(failed["etcd"]) < 2 * len(names)
    lines = [f"{'ok' if is_right else 'FAILED'}: {title}, {len(names)} trials"]
    lines += [f"  fail with {system}: {', '.join(found)}" for system, found in failed.items() if found]
    lines += [f"  {name}: {errors[f'cairn-{name}']}" for name in worse]
    print("\n".join(lines), flush=True)
    return is_right


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, help="Cairn")
    parser.add_argument("--etcd", required=True, help="the folder with etcd and etcdctl")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("faults", nargs="*", default=FAULTS, help=f"some of {', '.join(FAULTS)}")
    options = parser.parse_args()
    if unknown := set(options.faults) - set(FAULTS):
        parser.error(f"unknown faults: {', '.join(unknown)}")
    isolate()
    binary, root = str(pathlib.Path(options.binary).resolve()), pathlib.Path(tempfile.mkdtemp(prefix="failover-"))
    (root / "etcdctl").symlink_to(binary)
    programs = {"etcd": (f"{options.etcd}/etcd", f"{options.etcd}/etcdctl"), "cairn": (binary, f"{root}/etcdctl")}
    lanes: queue.Queue[range] = queue.Queue()
    for lane in range(LANES):
        lanes.put(range(3 * lane + 1, 3 * lane + 4))

    def run(case: tuple[str, str]) -> bool:
        (fault, role), places = case, lanes.get()
        folder, title = root / f"{fault}-{role}", f"{role} {fault}, seed {options.seed}"
        try:
            with FailingCluster(binary, folder, network, places) as cluster:
                cluster.start_all()
                return judge(title, fault, run_case(cluster, programs, fault, role, random.Random(title)))
        except NOT_YET as error:
            print(f"FAILED: {title}: {error}", flush=True)
            return False
        finally:
            lanes.put(places)

    with contextlib.closing(Network(3 * LANES)) as network, concurrent.futures.ThreadPoolExecutor(LANES) as threads:
        results = list(threads.map(run, itertools.product(options.faults, ("follower", "leader"))))
    if all(results):
        shutil.rmtree(root)
    else:
        print(f"The logs are in {root}.")
    finish(failed=not all(results))
