"""Moves a cluster of three members to three replicas and back, as docs/replicas.md describes, while clients use it.

  scripts/test/system exec move                    etcd's Go client with the old, the new and all endpoints, with and without AutoSyncInterval
  scripts/test/system exec move --kubernetes DIR   a real kube-apiserver instead; needs root. scripts/install/kubernetes prints DIR

No request may fail that began between two steps. No lease, event or write may be lost, and no process may need a snapshot.
A client's pause is its slowest request, or the time from its first failure to its last.
"""

import argparse
import contextlib
import http
import json
import pathlib
import subprocess
import tempfile
import threading
import time
from typing import NamedTuple

from tests.common.control_plane import ControlPlane
from tests.common.members import NOISE, Cluster
from tests.common.suite import HUNG, finish, isolate, output
from tests.etcd.day import routes

CREDENTIALS = ["none", "passwords", "certificates"]
# The seconds of load after each step. The Go client updates its endpoints in this time.
QUIET = 1.5
# The idle clients of the old members. With passwords, they log in again whenever their member restarts.
SESSIONS = 100


class Request(NamedTuple):
    began: float
    ended: float
    error: str


class Step(NamedTuple):
    name: str
    began: float
    ended: float


class Regions:
    """The old members, and then their replicas."""

    def __init__(self, stack: contextlib.ExitStack, binary: str, credentials: str) -> None:
        self.directory = at = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cairn-move-")))
        (at / "secret").write_text("the-secret-of-a-moving-cluster")
        flags, tls = [f"--cluster-secret-file={at}/secret"], []
        # The flags of the Go client.
        self.client: list[str] = []
        if credentials == "certificates":
            output(binary, "cert", "server", "localhost", "127.0.0.1", f"--dir={at}")
            output(binary, "cert", "client", "root", f"--dir={at}")
            tls = [f"--cert-file={at}/server.crt", f"--key-file={at}/server.key"]
            tls += [f"--trusted-ca-file={at}/ca.crt", "--client-cert-auth"]
            self.client = [f"--cacert={at}/ca.crt", f"--cert={at}/root.crt", f"--key={at}/root.key"]
        cluster = stack.enter_context(Cluster(at, binary, *tls, *routes.UNHURRIED, *flags))
        cluster.client_flags = self.client
        self.members = [routes.add(cluster, name, bool(tls)) for name in ("m0", "m1", "m2", "r0", "r1", "r2")]
        self.endpoints, self.peers = [one.client for one in self.members], [one.peer for one in self.members]
        cluster.found(self.members[:3])
        for replica in self.members[3:]:
            replica.launch(f"--replica-of={','.join(self.peers[:3])}").wait_until_ready()
        if credentials != "none":
            for words in ("user add root:made-up", "user grant-role root root", "auth enable"):
                self.members[0].cairn("ctl", *words.split())
        if credentials == "passwords":
            self.client, cluster.client_flags = ["--user=root", "--password=made-up"], ["--user=root:made-up"]

    def promote(self, number: int) -> None:
        self.members[number].cairn("replica", "promote", "--planned")
        for member in self.members:
            member.wait_until_ready()

    def join(self, promoted: int) -> None:
        """Makes members of the two other machines in the region of the promoted one."""
        for number in (promoted + 1, promoted + 2):
            member = self.members[number]
            member.stop()
            member.launch(f"--join={','.join(self.peers[promoted : promoted + 3])}").wait_until_ready()
            deadline = time.monotonic() + HUNG
            while self.voters(promoted) != number - promoted + 1:
                if time.monotonic() > deadline:
                    raise RuntimeError(f"{member.name} gets no vote: {member.output()[-2_000:]}")
                time.sleep(0.05)
            member.wait_until_ready()

    def voters(self, number: int) -> int:
        members = json.loads(self.members[number].cairn("ctl", "member", "list", "-wjson"))["members"]
        return sum(not member.get("isLearner") for member in members)

    def move_and_return(self) -> list[Step]:
        steps = []
        for name, take, number in [
            ("the move", self.promote, 3),
            ("new members join", self.join, 3),
            ("the way back", self.promote, 0),
            ("old members join", self.join, 0),
        ]:
            began = time.time()
            take(number)
            steps.append(Step(name, began, time.time()))
            time.sleep(QUIET)
        return steps

    def transfers(self) -> int:
        return sum(member.log.read_text().count("sending database snapshot") for member in self.members)


class GoClient:
    def __init__(self, stack: contextlib.ExitStack, command: list[str]) -> None:
        self.child = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        stack.callback(self.child.kill)
        if not self.child.stdout or not self.child.stdout.readline():
            raise RuntimeError("the Go client does not start")

    def finish(self) -> tuple[list[Request], list[str]]:
        output = self.child.communicate(timeout=HUNG)[0]
        if self.child.returncode != 0:
            return [], ["the client has failed"]
        report = json.loads(output)
        return [Request(**request) for request in report["requests"]], report["wrong"]


class KubernetesClient:
    """Creates ConfigMaps, one after the other."""

    PATH = "/api/v1/namespaces/default/configmaps"

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.requests: list[Request] = []
        self.created: set[str] = set()
        self.stopped = threading.Event()
        self.first = self.plane.call("GET", self.PATH)["metadata"]["resourceVersion"]
        self.thread = threading.Thread(target=self.create, daemon=True)
        self.thread.start()

    def create(self) -> None:
        while not self.stopped.wait(0.05):
            began, name = time.time(), f"map-{len(self.requests)}"
            status, text = self.plane.request("POST", self.PATH, {"metadata": {"name": name}})
            is_created = status == http.HTTPStatus.CREATED
            self.requests.append(Request(began, time.time(), "" if is_created else text))
            self.created |= {name} if is_created else set()

    def finish(self) -> tuple[list[Request], list[str]]:
        self.stopped.set()
        self.thread.join()
        listed = {one["metadata"]["name"] for one in self.plane.call("GET", self.PATH)["items"]}
        events = self.plane.request("GET", f"{self.PATH}?watch=1&resourceVersion={self.first}&timeoutSeconds=3")[1]
        watched = {json.loads(line)["object"]["metadata"].get("name") for line in events.splitlines()}
        lost = [f"{name} is lost" for name in self.created - listed]
        return self.requests, lost + [f"{name} has no event" for name in self.created - watched]


def judge(name: str, requests: list[Request], steps: list[Step], longest: float) -> list[str]:
    """Prints the pauses of a client, and returns what was wrong."""
    wrong, pauses = [], []
    for step in steps:
        during = [one for one in requests if one.ended >= step.began and one.began <= step.ended]
        failed = [one for one in during if one.error]
        failing = max(one.ended for one in failed) - min(one.began for one in failed) if failed else 0
        pause = max([failing, *(one.ended - one.began for one in during)])
        pauses.append(f"{step.name} {pause:.1f} s, {len(failed)} failed")
        if pause > longest:
            wrong.append(f"{step.name} pauses for {pause:.1f} s: {sorted({one.error for one in failed})}")
    print(f"{name}: {len(requests)} requests; {'; '.join(pauses)}", flush=True)
    outside = [one for one in requests if all(one.ended < step.began or one.began > step.ended for step in steps)]
    return wrong + sorted({f"a request fails between the steps: {one.error}" for one in outside if one.error})


def run(credentials: str, options: argparse.Namespace) -> bool:
    with contextlib.ExitStack() as stack:
        regions = Regions(stack, options.binary, credentials)
        clients: dict[str, GoClient | KubernetesClient] = {}
        if options.kubernetes:
            folder, binary = regions.directory / "kubernetes", pathlib.Path(options.binary)
            plane = ControlPlane(folder, options.kubernetes, binary, endpoints=regions.endpoints)
            clients["kube-apiserver"] = KubernetesClient(stack.enter_context(plane))
        else:
            lists = {"old": regions.endpoints[:3], "new": regions.endpoints[3:], "all": regions.endpoints}
            for name, endpoints in lists.items():
                for sync in ("0", "1s"):
                    sessions = 0 if clients else SESSIONS
                    command = [options.go, f"--prefix={name}/{sync}/", f"--sync={sync}", f"--sessions={sessions}"]
                    command += [*regions.client, *endpoints]
                    clients[f"{credentials}, {name} endpoints, sync {sync}"] = GoClient(stack, command)
        before = regions.transfers()
        steps = regions.move_and_return()
        wrong = [] if regions.transfers() == before > 0 else ["a process has needed a snapshot"]
        for name, client in clients.items():
            requests, found = client.finish()
            wrong += [f"{name}: {what}" for what in found + judge(name, requests, steps, options.longest_pause)]
        for what in wrong:
            print(f"WRONG: {what}")
        for member in regions.members if wrong else []:
            warnings = [line for line in member.log.read_text().splitlines() if not NOISE.search(line)]
            print(f"--- {member.name}", *warnings[-20:], sep="\n")
        return not wrong


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--go", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--credentials", choices=CREDENTIALS, action="append", help="[default: each of them]")
    parser.add_argument("--longest-pause", type=float, default=HUNG, metavar="SECONDS", help="for an idle machine")
    parser.add_argument("--kubernetes", type=pathlib.Path, metavar="DIR")
    options = parser.parse_args()
    if options.kubernetes:
        isolate()
    results = [run(one, options) for one in (["none"] if options.kubernetes else options.credentials or CREDENTIALS)]
    finish(failed=not all(results))
