"""A real kube-apiserver writes pods to three members. One member restarts without its peers, and later another is cut off.

A cell has the reads or the writes of one phase. Both servers get the same requests on the same schedule, and none is repeated. A watcher
that lacks an acknowledged change counts as wrong.
"""

import collections
import concurrent.futures
import contextlib
import http
import http.client
import json
import math
import pathlib
import ssl
import threading
import time
from collections.abc import Iterator, Mapping

from tests.common.control_plane import TOKEN, ControlPlane
from tests.common.members import Member
from tests.common.namespaces import HOST, Fault
from tests.common.suite import HUNG, NOT_YET, until
from tests.etcd.sick_member.experience import Counts, Errors, sleep_until
from tests.etcd.sick_member.scene import ELECTION, Scene

PODS = "/api/v1/namespaces/default/pods"
# Each pod is created, updated, read, listed and deleted.
PODS_PER_SECOND = 2
CALM, FAULT = 3 * ELECTION, 15 * ELECTION
# One of these watchers has a selector, which the API server serves from another index of its cache.
WATCHES = ["", "&fieldSelector=spec.nodeName%3Dnode"]


def is_worse(cell: str, own: Mapping[str, int], other: Mapping[str, int]) -> bool:
    """Requests that reach a cut-off member can fail on both servers. Chance decides which do, within three standard deviations."""
    failed, excused = own.get("failed", 0), other.get("failed", 0)
    return failed > excused + (3 * math.sqrt(failed + excused) if cell.startswith("cut-off") else 0)


class Load:
    def __init__(self, plane: ControlPlane) -> None:
        self.plane, self.phase, self.pods = plane, "", 0
        self.counts: Counts = collections.defaultdict(collections.Counter)
        self.errors: Errors = {}
        self.counting = threading.Lock()
        # The resource versions of the acknowledged changes, and those that each watcher has received.
        self.changes: set[int] = set()
        self.received: list[list[int]] = [[] for _ in WATCHES]
        first = int(plane.call("GET", PODS)["metadata"]["resourceVersion"])
        for query, received in zip(WATCHES, self.received, strict=True):
            threading.Thread(target=self.watch, args=(query, first, received), daemon=True).start()

    def count(self, cell: str, outcome: str, error: str) -> None:
        with self.counting:
            self.counts[cell]["tried"] += 1
            if error:
                self.counts[cell][outcome] += 1
                self.errors[cell] = error

    def watch(self, query: str, first: int, received: list[int]) -> None:
        """Resumes after its last event whenever the API server ends the watch."""
        tls = ssl.create_default_context(cafile=self.plane.folder / "certs/apiserver.crt")
        while True:
            connection = http.client.HTTPSConnection("127.0.0.1", self.plane.port, context=tls)
            with contextlib.closing(connection), contextlib.suppress(*NOT_YET):
                path = f"{PODS}?watch=1&resourceVersion={max(received, default=first)}{query}"
                connection.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"})
                for event in map(json.loads, connection.getresponse()):
                    if event.get("type") in ("ADDED", "MODIFIED", "DELETED"):
                        received.append(int(event["object"]["metadata"]["resourceVersion"]))
                    else:
                        self.count(f"{self.phase}: watch", "failed", json.dumps(event.get("object", event)))
            time.sleep(1)

    def request(self, phase: str, method: str, path: str, body: object = None) -> bool:
        try:
            status, text = self.plane.request(method, path, body)
        except NOT_YET as error:
            status, text = http.HTTPStatus.REQUEST_TIMEOUT, repr(error)
        is_success = status < http.HTTPStatus.MULTIPLE_CHOICES
        failure = "" if is_success else f"{method} {status} {text.rpartition('message')[2].strip()}"
        self.count(f"{phase}: {'reads' if method == 'GET' else 'writes'}", "failed", failure)
        if is_success and method != "GET":
            self.changes.add(int(json.loads(text)["metadata"]["resourceVersion"]))
        return is_success

    def live(self, phase: str, name: str) -> None:
        """The requests for one pod."""
        spec = {"nodeName": "node", "containers": [{"name": "main", "image": "made-up"}]}
        pod = {"metadata": {"name": name, "annotations": {"padding": "x" * 5_000}}, "spec": spec}
        if self.request(phase, "POST", PODS, pod):
            self.request(phase, "PATCH", f"{PODS}/{name}/status", {"status": {"phase": "Running"}})
            self.request(phase, "GET", f"{PODS}/{name}")
            self.request(phase, "GET", f"{PODS}?fieldSelector=metadata.name%3D{name}")
            self.request(phase, "DELETE", f"{PODS}/{name}?gracePeriodSeconds=0")

    @contextlib.contextmanager
    def during(self, phase: str, seconds: int) -> Iterator[None]:
        """Starts pods for so long, from the start of the block. Leaving the block waits for all their requests."""
        self.phase, began, count = phase, time.monotonic(), seconds * PODS_PER_SECOND

        def live_when_due(number: int) -> None:
            sleep_until(began + number / PODS_PER_SECOND)
            self.live(phase, f"{phase}-{number}")

        with concurrent.futures.ThreadPoolExecutor(count) as threads:
            lives = threads.map(live_when_due, range(count))
            yield
            list(lives)

    def check_watchers(self) -> None:
        with contextlib.suppress(RuntimeError):
            until("the watchers have all changes", lambda: all(self.changes <= set(one) for one in self.received))
        for query, received in zip(WATCHES, self.received, strict=True):
            missed, is_ordered = self.changes - set(received), received == sorted(set(received))
            error = f"{len(missed)} of {len(self.changes)} changes are missing, or some are out of order"
            self.count(f"end: watcher{query}", "wrong", error if missed or not is_ordered else "")


def connections(scene: Scene, member: Member) -> int:
    """The number of established connections from this namespace to a member's client port."""
    address = bytes(map(int, scene.network.address(scene.place(member)).split(".")))[::-1].hex().upper()
    return pathlib.Path("/proc/self/net/tcp").read_text().count(f"{address}:{2379:04X} 01")


def wait_for_clients(scene: Scene, member: Member, known: Member) -> None:
    """Waits until all clients of `known` have connected to `member` too. Their backoff lasts up to two minutes."""
    until(f"all clients reach {member.name}", lambda: connections(scene, member) >= connections(scene, known), HUNG)


def admit_clients(scene: Scene, member: Member, passes: bool = True) -> None:
    with scene.network.lock:
        scene.network.between(HOST, [scene.place(member)], Fault(cut=not passes))


def experience(scene: Scene, programs: pathlib.Path) -> tuple[Counts, Errors]:
    scene.start_all()
    restarted, cut_off, leader = scene.sick, scene.other, scene.healthy
    # The API server reaches the members one by one. So its watches are at the one that restarts, and then at the one that is cut off.
    admit_clients(scene, cut_off, passes=False)
    admit_clients(scene, leader, passes=False)
    endpoints = [member.client for member in scene.all]
    # No controller creates the service account that pods would need.
    flags = ["--disable-admission-plugins=ServiceAccount"]
    plane = ControlPlane(scene.folder / "kubernetes", programs, scene.binary, endpoints=endpoints, flags=flags)
    load = Load(scene.enter_context(plane))
    admit_clients(scene, cut_off)
    wait_for_clients(scene, cut_off, restarted)
    with load.during("calm", CALM):
        pass
    with load.during("restarted", FAULT):
        restarted.stop()
        scene.connect(restarted, passes=False)
        restarted.start()
        time.sleep(ELECTION)
        admit_clients(scene, leader)
    with load.during("returned", CALM):
        scene.connect(restarted, passes=True)
        restarted.wait_until_ready()
    for member in restarted, leader:
        wait_for_clients(scene, member, cut_off)
    with load.during("cut-off", FAULT):
        scene.connect(cut_off, passes=False)
    scene.connect(cut_off, passes=True)
    until("the member has returned", cut_off.is_healthy)
    with load.during("healed", CALM):
        pass
    load.check_watchers()
    return load.counts, load.errors
