"""Measures three members of etcd, and then three of Cairn, under a real kube-apiserver.

Pods are created and updated at a fixed rate, beside watchers and node leases. Then the store compacts, and the API server
restarts. A failed request, or a missing pod or event, fails the run. It needs root for a network namespace.
"""

import argparse
import base64
import collections
import contextlib
import functools
import http.client
import itertools
import json
import os
import pathlib
import random
import re
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.common.control_plane import TOKEN, ControlPlane
from tests.common.members import Cluster, initial_cluster, local_url
from tests.common.suite import HUNG, NOT_YET, ROOT, isolate
from tests.processes.benches import kubeadm_member
from tests.processes.benches.applications import WORDS, application, container, status

# The method, the path and the body.
Request = tuple[str, str, object]
Figures = dict[str, float]
NODES = [f"node-{number}" for number in range(100)]
RENEWAL_SECONDS = 10
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# Templates up to this size in JSON make stored pods of 10 kB on average.
LARGEST_TEMPLATE = 6_300


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cairn", type=pathlib.Path, default=ROOT / "target/release/cairn")
    parser.add_argument("--etcd", type=pathlib.Path, help="[default: in CAIRN_ETCD_BIN_DIR, else it is installed]")
    parser.add_argument("--kubernetes", type=pathlib.Path, help="has kube-apiserver [default: it is installed]")
    parser.add_argument("--only", choices=["etcd", "cairn"])
    parser.add_argument("--pods", type=int, default=10_000, help="[default: 10000]")
    parser.add_argument("--rate", type=int, default=50, help="writes of pods per second [default: 50]")
    parser.add_argument("--rounds", type=int, default=1, help="[default: 1]")
    parser.add_argument("--separate-http", action="store_true", help="gives etcd --listen-client-http-urls")
    options = parser.parse_args()
    if min(options.pods, options.rate, options.rounds) < 1:
        parser.error("--pods, --rate and --rounds must be at least 1")
    options.etcd = options.etcd or pathlib.Path(os.environ.get("CAIRN_ETCD_BIN_DIR") or install("etcd")) / "etcd"
    options.kubernetes = options.kubernetes or pathlib.Path(install("kubernetes"))
    for binary in (options.cairn, options.etcd, options.kubernetes / "kube-apiserver"):
        if not binary.is_file():
            parser.error(f"{binary} does not exist")
    isolate()
    stores = [options.only] if options.only else ["etcd", "cairn"]
    rounds = [{store: measure(store, options) for store in stores} for _ in range(options.rounds)]
    print("| | etcd | Cairn | Cairn ÷ etcd |\n|---|---|---|---|")
    for figure in rounds[0][stores[0]]:
        medians = {store: statistics.median(each[store][figure] for each in rounds) for store in stores}
        cells = [f"{medians[store]:,.1f}" if store in stores else "" for store in ("etcd", "cairn")]
        ratio = "" if options.only or not medians["etcd"] else f"{medians['cairn'] / medians['etcd']:.2f}"
        print(f"| {figure} | {' | '.join(cells)} | {ratio} |")


def install(name: str) -> str:
    return subprocess.check_output([ROOT / "scripts/install" / name], text=True).strip()


def workload(pods: int) -> tuple[list[Request], list[Request], list[Request]]:
    """The requests that set the cluster up, create the pods, and report them as running. Each call returns the same."""
    random.seed(1)
    teams = random.sample(WORDS, 30)
    sidecars = [container(name, [], 20) for name in ("mesh-proxy", "log-shipper")]
    setup: list[Request] = [("POST", "/api/v1/namespaces", {"metadata": {"name": team}}) for team in teams]
    setup += [("POST", path, {"metadata": {"name": node}}) for node in NODES for path in ("/api/v1/nodes", LEASES)]
    creations: list[Request] = []
    updates: list[Request] = []
    while len(creations) < pods:
        name, team = f"{random.choice(WORDS)}-{len(creations)}", random.choice(teams)
        template, namespace = application(name, team, sidecars), f"/api/v1/namespaces/{team}"
        if len(json.dumps(template)) > LARGEST_TEMPLATE:
            continue
        setup.append(("POST", f"{namespace}/serviceaccounts", {"metadata": {"name": name}}))
        for number in range(len(creations), pods)[: random.randint(1, 20)]:
            node = number % len(NODES)
            metadata = template["metadata"] | {"name": f"{template['metadata']['generateName']}{number}"}
            pod = {"metadata": metadata, "spec": template["spec"] | {"nodeName": NODES[node]}}
            creations.append(("POST", f"{namespace}/pods?fieldManager=kube-controller-manager", pod))
            path = f"{namespace}/pods/{metadata['name']}/status?fieldManager=kubelet"
            updates.append(("PATCH", path, {"status": status(pod["spec"], f"10.0.0.{node + 1}")}))
    random.shuffle(updates)
    return setup, creations, updates


class Client:
    """Responses are in protobuf, as Kubernetes' components request them. They are not decoded, which saves CPU time."""

    def __init__(self, plane: ControlPlane) -> None:
        tls = ssl.create_default_context(cafile=plane.folder / "certs/apiserver.crt")
        self.connect = functools.partial(
            http.client.HTTPSConnection, "127.0.0.1", plane.port, timeout=HUNG, context=tls
        )
        self.renewals = enumerate(itertools.cycle(NODES))

    def send(self, request: Request, connection: http.client.HTTPSConnection | None = None) -> http.client.HTTPResponse:
        (method, path, body), connection = request, connection or self.connect()
        headers = {"Authorization": f"Bearer {TOKEN}", "Accept": "application/vnd.kubernetes.protobuf"}
        headers["Content-Type"] = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise RuntimeError(f"{method} {path}: {response.status} {response.read()!r}")
        return response

    def offer(self, requests: list[Request], seconds: float) -> list[float]:
        """Spreads the requests over that time, beside renewals. Latencies count from when a request was due."""
        schedule = [(seconds * number / len(requests), request) for number, request in enumerate(requests)]
        for number, node in itertools.islice(self.renewals, int(seconds * len(NODES) / RENEWAL_SECONDS)):
            moment = time.strftime("%Y-%m-%dT%H:%M:%S.000000Z", time.gmtime(1_760_000_000 + number))
            lease = {"holderIdentity": node, "leaseDurationSeconds": 40, "renewTime": moment}
            schedule.append((random.uniform(0, seconds), ("PATCH", f"{LEASES}/{node}", {"spec": lease})))
        began, connection_of = time.monotonic(), functools.cache(lambda _: self.connect())

        def timed(due: float, request: Request) -> float:
            time.sleep(max(0, began + due - time.monotonic()))
            self.send(request, connection_of(threading.get_ident())).read()
            return time.monotonic() - began - due

        with ThreadPoolExecutor(16) as pool:
            return list(pool.map(lambda each: timed(*each), sorted(schedule, key=lambda each: each[0])))

    def wait_until_ready(self) -> None:
        """`/readyz` does not wait for the cache of pods. This list is refused until that cache is filled."""
        deadline = time.monotonic() + HUNG
        while time.monotonic() < deadline:
            with contextlib.suppress(*NOT_YET):
                for path in ("/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName=none", "/readyz"):
                    self.send(("GET", path, None)).read()
                return
            time.sleep(0.1)
        raise RuntimeError("the API server does not become ready")

    def watch(self, selector: str, revision: str, pods: int) -> None:
        """Receives both events of each pod. Like an informer, it resumes if the API server closes a slow watch."""
        types: collections.Counter[bytes] = collections.Counter()
        for _ in range(100):
            path = f"/api/v1/pods?watch=1&fieldSelector={selector}&resourceVersion={revision}"
            with self.send(("GET", path, None)) as stream:
                # An event follows its length, and begins with its type. The pod's revision follows its UID.
                while types.total() < 2 * pods and (event := stream.read(int.from_bytes(stream.read(4)))):
                    if not (found := re.search(rb"(?s)\x2a\x24[-0-9a-f]{36}\x32(.)(\d+)", event)):
                        raise RuntimeError(f"{path}: {event!r}")
                    types[event[2 : 2 + event[1]]] += 1
                    revision = found[2][: ord(found[1])].decode()
            if types == {b"ADDED": pods, b"MODIFIED": pods}:
                return
        raise RuntimeError(f"a watcher of {pods} pods received {types}")


def start_members(cluster: Cluster, *, separate_http: bool) -> list[str]:
    """Starts three with kubeadm's flags and certificates, and returns their endpoints."""
    kubeadm_member.make_keys(cluster.folder / "keys")
    members = cluster.add(3, "https")
    for member in members:
        flags = [*kubeadm_member.FLAGS, initial_cluster(members), f"--listen-metrics-urls={local_url()}"]
        member.launch(*flags, *([f"--listen-client-http-urls={local_url('https')}"] if separate_http else []))
    for member in members:
        member.wait_until_ready()
    return [member.client for member in members]


def usage(members: Cluster) -> tuple[float, int]:
    """Their CPU seconds, and the bytes that they have written to disk."""
    ticks = written = 0
    for name, member in members.processes.items():
        if not member.runs():
            raise RuntimeError(f"{name} has exited")
        proc = pathlib.Path(f"/proc/{member.child.pid}")
        ticks += sum(map(int, (proc / "stat").read_text().rpartition(")")[2].split()[11:13]))
        written += int(re.findall(r"\nwrite_bytes: (\d+)", (proc / "io").read_text())[0])
    return ticks / os.sysconf("SC_CLK_TCK"), written


@contextlib.contextmanager
def phase(name: str, members: Cluster, figures: Figures) -> Iterator[None]:
    began, before = time.monotonic(), usage(members)
    yield
    seconds, written = (now - then for now, then in zip(usage(members), before, strict=True))
    figures["CPU time, s"] += seconds
    figures["Written to disk, MB"] += written / 1e6
    figures[f"CPU time {name}, s"] = seconds
    print(f"{time.monotonic() - began:.0f} s {name}", file=sys.stderr)


def measure(store: str, options: argparse.Namespace) -> Figures:
    print(f"{store}:", file=sys.stderr)
    setup, creations, updates = workload(options.pods)
    figures: Figures = collections.defaultdict(float)
    with contextlib.ExitStack() as stack:
        # It is left last, since a watcher may wait until the API server exits.
        pool = stack.enter_context(ThreadPoolExecutor(len(NODES) + 2))
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cairn-kubernetes-")))
        members = stack.enter_context(Cluster(folder, vars(options)[store]))
        urls = start_members(members, separate_http=options.separate_http and store == "etcd")
        flags = ["--etcd-cafile=keys/ca.crt", "--etcd-certfile=keys/client.crt", "--etcd-keyfile=keys/client.key"]
        flags.append("--etcd-compaction-interval=0")
        # The API server shares the cores with the store, so it collects its garbage less often.
        inside = ["env", "GOGC=400"]
        plane = stack.enter_context(ControlPlane(folder, options.kubernetes, options.cairn, inside, urls, flags=flags))
        tls = ["--cacert=keys/ca.crt", "--cert=keys/client.crt", "--key=keys/client.key", "--command-timeout=2m"]
        ctl = functools.partial(plane.run, plane.cairn, "ctl", f"--endpoints={urls[0]}", *tls)
        client, api_server = Client(plane), plane.processes["api-server"]
        client.wait_until_ready()
        client.offer(setup, 0)
        # The scheduler and the controller manager watch all pods, and each kubelet those of its node.
        shares = collections.Counter(f"spec.nodeName={NODES[number % len(NODES)]}" for number in range(options.pods))
        revision = plane.call("GET", "/api/v1/pods")["metadata"]["resourceVersion"]
        selections = [("", options.pods), ("", options.pods), *shares.items()]
        watchers = [pool.submit(client.watch, selector, revision, pods) for selector, pods in selections]
        # Their handshakes do not count.
        client.offer([], 3)
        with phase("while creating", members, figures):
            latencies = client.offer(creations, options.pods / options.rate)
        with phase("while updating", members, figures):
            latencies += client.offer(updates, options.pods / options.rate)
            for watcher in watchers:
                watcher.result()
        with phase("while compacting", members, figures):
            renewals = pool.submit(client.offer, [], RENEWAL_SECONDS)
            ctl("compact", "--physical", str(json.loads(ctl("get", "none", "-w=json"))["header"]["revision"]))
            latencies += renewals.result()
        with phase("while the API server restarts", members, figures):
            api_server.account()
            api_server.kill()
            began = time.monotonic()
            api_server.start()
            client.wait_until_ready()
            restart = time.monotonic() - began
        figures["Peak memory of a member, MB"] = max(each.peak_bytes() for each in members.processes.values()) / 1e6
        percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
        figures |= {f"p{rank} of the API, ms": percentiles[rank - 1] * 1e3 for rank in (50, 99)}
        figures["Restart of the API server, s"] = restart
        figures["CPU time of the API server before that, s"] = api_server.cpu_seconds

        running = plane.call("GET", "/api/v1/pods?resourceVersion=0&fieldSelector=status.phase=Running")["items"]
        stored = json.loads(ctl("get", "--prefix", "/registry/pods/", "-w=json"))["kvs"]
        if len(running) != options.pods or [pair["version"] for pair in stored] != [2] * options.pods:
            raise RuntimeError(f"expected {options.pods} pods of version 2: {len(running)} run, {len(stored)} exist")
        figures["Mean stored pod, kB"] = statistics.mean(len(base64.b64decode(pair["value"])) for pair in stored) / 1e3
    return figures
