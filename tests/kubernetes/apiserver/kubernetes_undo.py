"""Deletes a namespace, a definition and a Service of real Kubernetes control planes, and brings each back with `cairn undo`.

Two control planes are tenants of one member. One encrypts all resources, and rotates a key. In each, two controller managers
compete for their Lease. Everything runs in a network namespace of its own, which needs root.
scripts/install/kubernetes prints the directory for --kubernetes.
"""

import argparse
import base64
import json
import pathlib
import tempfile
import time
from collections.abc import Iterator
from typing import Any

from tests.common.control_plane import ControlPlane
from tests.common.suite import ROOT, expect, isolate, until

PATIENCE = 240
# How long the restored objects must stay. The controllers react within a second or two.
OBSERVED = 15
KINDS = "deployments,secrets,persistentvolumeclaims,services,widgets"
SERVICES = "/api/v1/namespaces/{}/services"
DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
OBJECTS = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: web}]}}
---
{apiVersion: v1, kind: Secret, metadata: {name: database}, stringData: {password: made-up}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, ports: [{port: 80}]}}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: one}, spec: {size: 3}}
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/debug/cairn")
    parser.add_argument("--kubernetes", type=pathlib.Path, required=True)
    options = parser.parse_args()
    isolate()
    with tempfile.TemporaryDirectory(prefix="cairn-undo-") as name:
        folder, programs = pathlib.Path(name), (options.kubernetes, options.binary)
        with ControlPlane(folder / "cp10", *programs, flags=["--etcd-prefix=/registry/cp10"]) as plain:
            undo_deletions(plain, is_encrypted=False)
            stop_controllers(plain)
            write_keys(folder, "autumn")
            flags = ["--etcd-prefix=/registry/cp1", f"--encryption-provider-config={folder}/keys.json"]
            member = ["http://127.0.0.1:2379"]
            with ControlPlane(folder / "cp1", *programs, endpoints=member, port=6444, flags=flags) as encrypted:
                undo_deletions(encrypted, is_encrypted=True)
                undo_beside_neighbour(encrypted, plain)
                undo_after_rotation(encrypted)


def undo_deletions(plane: ControlPlane, *, is_encrypted: bool) -> None:
    tenant = plane.folder.name
    plane.run(plane.cairn, "tenant", "set", tenant, f"--prefix=/registry/{tenant}/", "--quota=100MiB")
    start_controllers(plane)
    undo_namespace(plane)
    stored = plane.run(plane.cairn, "get", f"/registry/{tenant}/namespaces/shop", "--yaml")
    expect(("Encrypted" in stored) == is_encrypted, f"the Namespace is {'encrypted' if is_encrypted else 'readable'}")
    undo_stuck_namespace(plane)
    undo_definition(plane)
    undo_service(plane, is_encrypted=is_encrypted)


def write_keys(folder: pathlib.Path, *for_secrets: str) -> None:
    def rule(resource: str, *names: str) -> object:
        keys = [{"name": name, "secret": base64.b64encode(name.encode().ljust(32)).decode()} for name in names]
        return {"resources": [resource], "providers": [{"aescbc": {"keys": keys}}]}

    rules = [rule("secrets", *for_secrets), rule("*.*", "autumn")]
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": rules}
    (folder / "keys.json").write_text(json.dumps(config))


def start_controllers(plane: ControlPlane) -> None:
    plane.kubectl("apply", "--filename=-", stdin=DEFINITION)
    until("widgets are served", lambda: plane.kubectl("get", "widgets", "--output=json"), PATIENCE)
    # The long lease keeps a busy machine from causing an election.
    flags = (
        "--kubeconfig=kubeconfig --secure-port=0 --leader-elect-lease-duration=120s --leader-elect-renew-deadline=100s"
    )
    for name in ("manager-1", "manager-2"):
        plane.start(name, plane.programs / "kube-controller-manager", *flags.split())


def stop_controllers(plane: ControlPlane) -> None:
    for name in ("manager-1", "manager-2"):
        plane.processes[name].kill()


def undo_namespace(plane: ControlPlane) -> None:
    cairn, run, kubectl = str(plane.cairn), plane.run, plane.kubectl
    for namespace in ("shop", "other"):
        kubectl("create", "namespace", namespace)
        kubectl("apply", f"--namespace={namespace}", "--filename=-", stdin=OBJECTS)
    until(
        "the pods exist", lambda: len(items(plane, "shop", "pods")) == len(items(plane, "other", "pods")) == 2, PATIENCE
    )
    before, pods = identities(plane, "shop", KINDS), identities(plane, "shop", "replicasets,pods")
    kubectl("delete", "namespace", "shop", f"--timeout={PATIENCE}s")
    expect(not identities(plane, "shop", KINDS), "the namespace is deleted")
    kubectl("create", "secret", "generic", "later", "--namespace=other")
    others, revision = identities(plane, "other", KINDS), current_revision(plane)

    undo(plane, "--namespace=shop")

    observe(plane, before)
    expect(len(before) == len(KINDS.split(",")), f"the {KINDS} are back and stay")
    expect(
        kubectl("get", "namespace", "shop", "--output=jsonpath={.status.phase}") == "Active", "the namespace is active"
    )
    until("the Deployment has its pods", lambda: len(items(plane, "shop", "pods")) == 2, PATIENCE)
    print("its ReplicaSet and pods are", "the same" if identities(plane, "shop", "replicasets,pods") == pods else "new")
    log = [cairn, "log", f"--since={revision}", "-wjson"]
    everywhere, inside = (
        by_undo(run(*log, *flags)) for flags in ([], [f"--tenant={plane.folder.name}", "--namespace=shop"])
    )
    is_inside = all("/shop" in key for key in written(plane, everywhere))
    expect(bool(inside) and everywhere == inside and is_inside, "the undo wrote only in the namespace")
    expect(identities(plane, "other", KINDS) == others, "the other namespace is unchanged")
    logs = [plane.log(f"manager-{number}").lower() for number in (1, 2)]
    expect(sum(text.count("successfully acquired lease") for text in logs) == 1, "one controller manager has led")


def undo_stuck_namespace(plane: ControlPlane) -> None:
    widget = "/apis/example.com/v1/namespaces/shop/widgets/one"
    before = identities(plane, "shop", KINDS)
    plane.call("PATCH", widget, {"metadata": {"finalizers": ["example.com/held"]}})
    plane.call("DELETE", "/api/v1/namespaces/shop")
    until("the sweep ends", lambda: plane.call("GET", "/api/v1/namespaces/shop")["status"].get("conditions"), PATIENCE)
    undo(plane, "--namespace=shop")
    observe(plane, before)
    expect(plane.call("GET", "/api/v1/namespaces/shop")["status"]["phase"] == "Active", "a stuck deletion is undone")
    plane.call("PATCH", widget, {"metadata": {"finalizers": []}})


def undo_definition(plane: ControlPlane) -> None:
    before, others = identities(plane, "shop", KINDS), identities(plane, "other", KINDS)
    plane.kubectl("delete", "crd", "widgets.example.com", f"--timeout={PATIENCE}s")
    log = plane.run(plane.cairn, "log", f"--tenant={plane.folder.name}", "--kind=crd", "--limit=1", "-wjson")
    print(plane.run(plane.cairn, *json.loads(log)["undo"].split()[1:], "--yes"), flush=True)
    until("widgets are served", lambda: items(plane, "shop", "widgets"), PATIENCE)
    observe(plane, before)
    expect(identities(plane, "other", KINDS) == others, "the command in the log brings back the widgets")
    widget = {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "two"}}
    plane.call("POST", "/apis/example.com/v1/namespaces/other/widgets", widget)


def undo_service(plane: ControlPlane, *, is_encrypted: bool) -> None:
    web, others = SERVICES.format("shop") + "/web", SERVICES.format("other")
    spec = plane.call("GET", web)["spec"]
    flags = ("--namespace=shop", "--kind=services", f"--to={current_revision(plane)}")
    plane.call("DELETE", web)
    same_ip = {"clusterIP": spec["clusterIP"], "ports": [{"port": 80}]}
    same_port = {"type": "NodePort", "ports": spec["ports"]}
    for rival, address in ((same_ip, spec["clusterIP"]), (same_port, f"node port {spec['ports'][0]['nodePort']}")):
        plane.call("POST", others, {"metadata": {"name": "rival"}, "spec": rival})
        expect_refusal(plane, "other/rival" if is_encrypted else address, *flags)
        plane.call("DELETE", f"{others}/rival")
    undo(plane, *flags)
    expect(plane.call("GET", web)["spec"] == spec, "the Service comes back once its addresses are free")
    address = f"/apis/networking.k8s.io/v1/ipaddresses/{spec['clusterIP']}"
    until(
        "its IP is reserved again", lambda: plane.call("GET", address)["spec"]["parentRef"]["name"] == "web", PATIENCE
    )


def undo_beside_neighbour(plane: ControlPlane, neighbour: ControlPlane) -> None:
    revision = current_revision(plane)
    for one in (plane, neighbour):
        one.call("POST", "/api/v1/namespaces/default/secrets", {"metadata": {"name": "new"}})
    print(plane.run(plane.cairn, "undo", "/registry/cp1", f"--to={revision}", "--yes"), flush=True)
    left = [len(items(one, "default", "secrets")) for one in (plane, neighbour)]
    expect(left == [0, 1], "an undo of /registry/cp1 leaves /registry/cp10 alone")


def undo_after_rotation(plane: ControlPlane) -> None:
    def restart(*keys: str) -> None:
        write_keys(plane.folder.parent, *keys)
        plane.restart_api_server()

    before = identities(plane, "shop", KINDS)
    plane.kubectl("delete", "namespace", "shop", f"--timeout={PATIENCE}s")
    stop_controllers(plane)
    restart("winter", "autumn")
    for secret in plane.call("GET", "/api/v1/secrets")["items"]:
        plane.call("PUT", "/api/v1/namespaces/{namespace}/secrets/{name}".format(**secret["metadata"]), secret)
    expect_refusal(plane, "aescbc:v1:autumn", "--namespace=shop")
    undo(plane, "--namespace=shop", "--exclude=/registry/cp1/secrets/")
    restart("winter")
    expect(len(plane.call("GET", "/api/v1/secrets")["items"]) == 2, "without the old key, all Secrets can be listed")
    restart("winter", "autumn")
    log = plane.run(plane.cairn, "log", "/registry/cp1/secrets/shop/", "--limit=1", "-wjson")
    plane.run(plane.cairn, *json.loads(log)["undo"].split()[1:], "--force")
    expect(identities(plane, "shop", KINDS) == before, "with the old key and --force, the Secret is back too")


def undo(plane: ControlPlane, *flags: str) -> None:
    print(plane.run(plane.cairn, "undo", f"--tenant={plane.folder.name}", *flags, "--yes"), flush=True)


def expect_refusal(plane: ControlPlane, problem: str, *flags: str) -> None:
    revision, output = current_revision(plane), ""
    try:
        undo(plane, *flags)
    except RuntimeError as error:
        output = str(error)
    print(output, flush=True)
    writes = by_undo(plane.run(plane.cairn, "log", f"--since={revision}", "-wjson"))
    expect(problem in output and not writes, f"the undo names {problem}, and writes nothing")


def observe(plane: ControlPlane, wanted: dict[str, object]) -> None:
    end = time.monotonic() + OBSERVED
    while time.monotonic() < end:
        time.sleep(1)
        if (found := identities(plane, "shop", KINDS)) != wanted:
            raise RuntimeError(f"{wanted} became {found}")


def current_revision(plane: ControlPlane) -> int:
    return int(json.loads(plane.run(plane.cairn, "get", "a", "-wjson"))["header"]["revision"])


def by_undo(log: str) -> list[int]:
    """The revisions that `cairn undo` wrote."""
    entries = map(json.loads, log.splitlines())
    return [one["revision"] for one in entries if one.get("author", {}).get("user_agent", "").startswith("cairn-undo")]


def written(plane: ControlPlane, revisions: list[int]) -> Iterator[str]:
    for revision in revisions:
        yield from plane.run(plane.cairn, "diff", "", f"--from={revision - 1}", f"--to={revision}").splitlines()


def items(plane: ControlPlane, namespace: str, kinds: str) -> Any:
    return json.loads(plane.kubectl("get", kinds, f"--namespace={namespace}", "--output=json"))["items"]


def identities(plane: ControlPlane, namespace: str, kinds: str) -> dict[str, object]:
    """The contents of objects by their UIDs, and whether they are being deleted."""
    return {
        one["metadata"]["uid"]: (one.get("spec"), one.get("data"), one["metadata"].get("deletionTimestamp"))
        for one in items(plane, namespace, kinds)
    }
