"""Writes the pods of an imitated company's cluster to a file, as a real kube-apiserver stores them.

Copies of one pod flatter a compression dictionary, so the applications differ. The values are shuffled, and each follows
its length as a big-endian u32. The seed fixes all but what the API server adds. It needs root for a network namespace.
"""

import argparse
import base64
import contextlib
import http.client
import json
import pathlib
import ssl
import tempfile
from random import choice, choices, randint, sample, seed, shuffle
from typing import Any

from tests.common.control_plane import TOKEN, ControlPlane
from tests.common.suite import PATIENCE, ROOT, isolate
from tests.processes.benches.applications import WORDS, Object, application, container, status


def call(server: http.client.HTTPSConnection, method: str, path: str, body: Object) -> Any:
    """Unlike `ControlPlane.call`, this keeps the connection, which saves thousands of handshakes."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    server.request(method, path, json.dumps(body), {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind})
    response = server.getresponse()
    if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
        raise RuntimeError(f"{method} {path}: {response.status} {response.read().decode()}")
    return json.load(response)


def populate(server: http.client.HTTPSConnection, applications: int) -> None:
    teams = sample(WORDS, 30)
    hosts = [f"10.0.{randint(0, 255)}.{randint(2, 254)}" for _ in range(100)]
    sidecars = [container(name, [], 20) for name in ("mesh-proxy", "log-shipper", "otel-agent", "sql-proxy")]
    for team in teams:
        call(server, "POST", "/api/v1/namespaces", {"metadata": {"name": team}})
    for name in sample([f"{first}-{second}" for first in WORDS for second in WORDS], applications):
        team = choice(teams)
        namespace = f"/api/v1/namespaces/{team}"
        call(server, "POST", f"{namespace}/serviceaccounts", {"metadata": {"name": name}})
        template = application(name, team, sidecars)
        [replicas] = choices([1, 2, 3, 6, 12, 40], weights=[20, 27, 25, 15, 10, 3])
        for host in sample(hosts, replicas):
            template["spec"]["nodeName"] = f"ip-{host.replace('.', '-')}.nodes.example.com"
            pod = call(server, "POST", f"{namespace}/pods?fieldManager=kube-controller-manager", template)
            path = f"{namespace}/pods/{pod['metadata']['name']}/status?fieldManager=kubelet"
            call(server, "PATCH", path, {"status": status(pod["spec"], host)})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/release/cairn")
    parser.add_argument("--kubernetes", type=pathlib.Path, required=True, help="has kube-apiserver and kubectl")
    parser.add_argument("--applications", type=int, default=300, help="of five pods on average")
    parser.add_argument("--mean", type=int, default=10_000, help="the largest pods are left out to reach this size")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("file", type=pathlib.Path)
    options = parser.parse_args()
    isolate()
    seed(options.seed)
    with (
        tempfile.TemporaryDirectory(prefix="cairn-pods-") as folder,
        ControlPlane(pathlib.Path(folder), options.kubernetes, options.binary) as plane,
    ):
        tls = ssl.create_default_context(cafile=plane.folder / "certs/apiserver.crt")
        server = http.client.HTTPSConnection("127.0.0.1", plane.port, timeout=PATIENCE, context=tls)
        with contextlib.closing(server):
            populate(server, options.applications)
        stored = plane.run(plane.cairn, "ctl", "get", "--prefix", "/registry/pods/", "-w=json", "--command-timeout=1m")
    values = [base64.b64decode(pair["value"]) for pair in json.loads(stored)["kvs"]]
    values.sort(key=len)
    while len(values) > 1 and sum(map(len, values)) > options.mean * len(values):
        values.pop()
    shuffle(values)
    options.file.write_bytes(b"".join(len(value).to_bytes(4, "big") + value for value in values))
    sizes = [len(value) for value in values]
    print(f"{len(sizes):,} pods of {min(sizes):,} to {max(sizes):,} bytes, {sum(sizes) // len(sizes):,} on average")
