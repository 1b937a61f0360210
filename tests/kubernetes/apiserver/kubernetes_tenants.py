"""Runs three real Kubernetes API servers as tenants of three members, with TLS, authentication and --keep-history.

Each API server compacts at its own interval, and its page tokens expire accordingly. One fills its quota and recovers while the
others write. A namespace comes back after several compactions. One API server runs through all commands that change its
compaction counter, and one tenant moves to etcd.

Everything runs in a network namespace of its own, which needs root. scripts/install/kubernetes prints the directory for
--kubernetes. etcd comes from CAIRN_ETCD_BIN_DIR, or else from scripts/install/etcd.
"""

import argparse
import contextlib
import http
import json
import os
import pathlib
import re
import subprocess
import tempfile
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.common.control_plane import ControlPlane
from tests.common.members import Cluster
from tests.common.suite import PATIENCE, ROOT, eventually, expect, free_port, isolate

# The seconds between the compactions of each tenant. A page token expires after one or two intervals.
INTERVALS = {"shop": 4, "reports": 20, "archive": 60}
QUOTAS = {"shop": "100MiB", "reports": "2MiB", "archive": "100MiB"}
# An API server reads events from the members, and config maps from its cache, which follows the compaction counter.
PAGED = ("events", "configmaps")
DEFAULT = "/api/v1/namespaces/default"
STORE = "/api/v1/namespaces/store"
NO_SPACE = "database space exceeded"


def login(user: str) -> list[str]:
    return ["--cacert=ca.crt", f"--cert={user}.crt", f"--key={user}.key"]


class Tenants(Cluster):
    def __init__(self, folder: pathlib.Path, cairn: pathlib.Path, etcd: pathlib.Path) -> None:
        super().__init__(folder, cairn)
        self.etcd, self.client_flags = etcd.resolve(), login("root")
        self.endpoints = [member.client for member in self.add(3, "https")]

    def start_all(self) -> None:
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
        signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
        for name in ("ca", "member", "root", *INTERVALS):
            line = f"{new} -subj /CN={name} -out {name}.crt -keyout {name}.key {'' if name == 'ca' else signed}"
            self.run(*line.split())
        tls = ("cert-file=member.crt", "key-file=member.key", "trusted-ca-file=ca.crt", "client-cert-auth")
        flags = [side + flag for side in ("--", "--peer-") for flag in tls]
        # The long timeout keeps a busy machine from causing an election.
        self.found(list(self.members.values()), "--keep-history=1h", "--election-timeout=5000", *flags)
        eventually(lambda: self.etcdctl("endpoint", "health"))
        for command in ("user add root --no-password", "user grant-role root root", "auth enable"):
            self.etcdctl(*command.split())
        for name, quota in QUOTAS.items():
            self.cairn("tenant", "set", name, f"--prefix=/{name}", f"--quota={quota}", f"--user={name}")

    def etcdctl(self, *arguments: str, user: str = "root") -> str:
        return self.run(self.etcd / "etcdctl", *arguments, f"--endpoints={','.join(self.endpoints)}", *login(user))

    def revision(self) -> int:
        return int(json.loads(self.etcdctl("get", "a", "-wjson"))["header"]["revision"])

    def is_compacted(self, user: str, revision: int) -> bool:
        try:
            self.etcdctl("get", f"/{user}/", f"--rev={revision}", user=user)
        except RuntimeError as error:
            if "required revision has been compacted" not in str(error):
                raise
            return True
        return False

    def plane(self, kubernetes: pathlib.Path, name: str) -> ControlPlane:
        flags = f"""--etcd-prefix=/{name} --etcd-compaction-interval={INTERVALS[name]}s
            --etcd-cafile=../ca.crt --etcd-certfile=../{name}.crt --etcd-keyfile=../{name}.key"""
        return ControlPlane(
            self.folder / name, kubernetes, self.binary, endpoints=self.endpoints, port=free_port(), flags=flags.split()
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/debug/cairn")
    parser.add_argument("--kubernetes", type=pathlib.Path, required=True)
    parser.add_argument("--keep", type=pathlib.Path, help="a new directory in which the data and the logs stay")
    options = parser.parse_args()
    if not os.environ.get("CAIRN_ETCD_BIN_DIR"):
        os.environ["CAIRN_ETCD_BIN_DIR"] = subprocess.check_output(ROOT / "scripts/install/etcd", text=True).strip()
    isolate()
    etcd = pathlib.Path(os.environ["CAIRN_ETCD_BIN_DIR"])
    with (
        tempfile.TemporaryDirectory(prefix="cairn-tenants-") as folder,
        Tenants(options.keep or pathlib.Path(folder), options.binary, etcd) as members,
    ):
        members.start_all()
        with contextlib.ExitStack() as stack:
            planes = {name: stack.enter_context(members.plane(options.kubernetes, name)) for name in INTERVALS}
            objects, revision = delete_namespace(members, planes["shop"])
            expire_page_tokens(planes)
            fill_quota(members, planes)
            undo(members, planes["shop"], objects, revision)
            check_health(members, planes)
            change_counters(members, planes["shop"])
            print(members.cairn("tenant", "export", "shop", "shop.db"), flush=True)
        start_on_etcd(members, options.kubernetes, objects)


def delete_namespace(members: Tenants, plane: ControlPlane) -> tuple[dict[str, object], int]:
    """Returns the objects of the namespace, and the revision after its deletion."""
    flags = "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --controllers=namespace-controller"
    plane.start("manager", plane.programs / "kube-controller-manager", *flags.split())
    plane.kubectl("create", "namespace", "store")
    for kind in (["configmap"], ["secret", "generic"]):
        plane.kubectl("create", *kind, "database", "--from-literal=password=made-up", "--namespace=store")
    objects = identities(plane)
    plane.kubectl("delete", "namespace", "store", f"--timeout={PATIENCE}s")
    expect(len(objects) == 2 and not identities(plane), "the namespace is deleted with its two objects")
    return objects, members.revision()


def expire_page_tokens(planes: dict[str, ControlPlane]) -> None:
    for plane in planes.values():
        for name in ("one", "two"):
            create(plane, name)
            event = {"metadata": {"name": name}, "involvedObject": {"namespace": "default"}}
            plane.call("POST", f"{DEFAULT}/events", event)
    began, pages = time.monotonic(), {}
    for name, plane in planes.items():
        for kind in PAGED:
            first = f"{DEFAULT}/{kind}?limit=1"
            pages[name, kind] = (
                f"{first}&continue={urllib.parse.quote(plane.call('GET', first)['metadata']['continue'])}"
            )
    while pages:
        age = time.monotonic() - began
        if age > 2 * max(INTERVALS.values()) + PATIENCE:
            raise RuntimeError(f"these page tokens do not expire: {list(pages)}")
        for name, kind in [token for token, page in pages.items() if has_expired(planes[token[0]], page)]:
            del pages[name, kind]
            age, interval = time.monotonic() - began, INTERVALS[name]
            expect(age >= interval, f"{name} compacts every {interval} s, and its token for {kind} lasts {age:.0f} s")
            for other in (other for other in planes if kind == "events" and INTERVALS[other] > interval):
                works = (other, kind) in pages and not has_expired(planes[other], pages[other, kind])
                expect(works, f"the equally old token of {other} still works")
        time.sleep(1)


def has_expired(plane: ControlPlane, page: str) -> bool:
    status, body = plane.request("GET", page)
    if status not in (http.HTTPStatus.OK, http.HTTPStatus.GONE):
        raise RuntimeError(f"{page}: {status} {body}")
    return status == http.HTTPStatus.GONE


def fill_quota(members: Tenants, planes: dict[str, ControlPlane]) -> None:
    plane, others, is_done = planes["reports"], [planes["shop"], planes["archive"]], threading.Event()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_until, other, is_done) for other in others]
        try:
            # The small objects leave less room than the deletions need.
            names = fill(plane, "large", 100_000) + fill(plane, "small", 0)
            expect(len(names) > 10, f"reports gets '{NO_SPACE}' after {len(names)} objects")
            print(members.cairn("tenant", "list"), flush=True)
            for other in others:
                create(other, "beside-a-full-tenant", 100_000)
            expect(not members.etcdctl("alarm", "list"), "there is no alarm")
            paths = [f"{DEFAULT}/configmaps/{name}" for name in names]
            marked = [plane.call("DELETE", path)["metadata"].get("deletionTimestamp") for path in paths]
            expect(all(marked) and not fill(plane, "later", 0), "all are marked as deleted while the tenant is full")
            for path in paths:
                plane.call("PATCH", path, {"metadata": {"finalizers": None}})
            left = {one["metadata"]["name"] for one in plane.call("GET", f"{DEFAULT}/configmaps")["items"]}
            expect(left.isdisjoint(names), "they disappear with their finalizers")
            expect(bool(create(plane, "recovered", 100_000)), "reports can write again")
        finally:
            is_done.set()
        writes = [writer.result() for writer in writers]
    expect(all(writes), f"the other tenants made {writes} writes meanwhile, with no error")


def fill(plane: ControlPlane, stem: str, size: int) -> list[str]:
    """Creates objects with a finalizer until the quota refuses one, and returns their names."""
    names: list[str] = []
    for number in range(1_000):
        try:
            create(plane, f"{stem}-{number}", size, ("example.com/hold",))
        except RuntimeError as error:
            if NO_SPACE not in str(error):
                raise
            return names
        names.append(f"{stem}-{number}")
    raise RuntimeError("the quota refuses nothing")


def write_until(plane: ControlPlane, is_done: threading.Event) -> int:
    writes = 0
    while not is_done.wait(0.05):
        create(plane, f"meanwhile-{writes}", 1_000)
        writes += 1
    return writes


def undo(members: Tenants, plane: ControlPlane, objects: dict[str, object], revision: int) -> None:
    # Once all clients have compacted, only --keep-history keeps the namespace.
    members.etcdctl("compact", str(members.revision()))
    is_compacted = all(members.is_compacted(user, revision) for user in ("root", *INTERVALS))
    expect(is_compacted, "all clients have compacted the deletion of the namespace")
    print(members.cairn("undo", "/shop/", "--namespace=store", "--yes"), flush=True)
    expect(identities(plane) == objects, "the API server serves the namespace's objects again")
    expect(plane.call("GET", STORE)["status"]["phase"] == "Active", "the namespace is active")


def check_health(members: Tenants, planes: dict[str, ControlPlane]) -> None:
    for name, plane in planes.items():
        expect(plane.request("GET", "/readyz") == (http.HTTPStatus.OK, "ok"), f"{name} is ready")
        # An API server gets this from `Status`, which returns the size of the caller's tenant.
        size = re.search(r"^apiserver_storage_size_bytes\S* (\S+)", plane.request("GET", "/metrics")[1], re.MULTILINE)
        expect(size is not None and float(size[1]) > 0, f"its metrics have its size: {size and size[1]}")
        errors = re.findall(r".*(?:permission ?denied|compact failed).*", plane.log("api-server"), re.IGNORECASE)
        expect(not errors, "\n".join(["its log has no permission error and no failed compaction", *errors[:5]]))
    expect(not members.etcdctl("alarm", "list"), "there is still no alarm")


def change_counters(members: Tenants, plane: ControlPlane) -> None:
    """An API server panics if `compact_rev_key` vanishes, and each of these steps gives that name another meaning."""
    store = "tenant set store --prefix=/shop/ --quota=100MiB"
    steps = [
        (["ctl auth disable"], "compact_rev_key"),
        (["tenant remove shop", f"{store} --user=shop", "ctl auth enable"], "compact_rev_key/store"),
        (["ctl user grant-role shop root", "tenant remove store"], "compact_rev_key"),
        ([store.replace("store", "mall"), "tenant set mall --user=shop"], "compact_rev_key/mall"),
        (["tenant remove mall", f"{store.replace('store', 'shop')} --user=shop"], "compact_rev_key/shop"),
    ]
    for number, (commands, counter) in enumerate(steps):
        for command in commands:
            members.cairn(*command.split())
        revision = members.revision()
        deadline = time.monotonic() + PATIENCE
        while int(members.etcdctl("get", counter, "--print-value-only").strip() or 0) < revision:
            if plane.processes["api-server"].has_crashed() or time.monotonic() > deadline:
                raise RuntimeError(f"the API server does not compact after `{commands[-1]}`")
            time.sleep(1)
        expect(bool(create(plane, f"after-step-{number}")), f"it compacts and writes after `{commands[-1]}`")


def start_on_etcd(members: Tenants, kubernetes: pathlib.Path, objects: dict[str, object]) -> None:
    members.run(members.etcd / "etcdutl", "snapshot", "restore", "shop.db", "--data-dir=restored")
    members.start("etcd", members.etcd / "etcd", "--data-dir=restored")
    keys = eventually(lambda: members.run(members.etcd / "etcdctl", "get", "/", "--prefix", "--keys-only")).split()
    expect(bool(keys) and all(key.startswith("/shop/") for key in keys), f"etcd has {len(keys)} keys, all of shop")
    folder, endpoints = members.folder / "on-etcd", ["http://127.0.0.1:2379"]
    with ControlPlane(folder, kubernetes, members.binary, endpoints=endpoints, flags=["--etcd-prefix=/shop"]) as plane:
        expect(identities(plane) == objects, "an API server on etcd serves the objects of shop")
        expect(bool(create(plane, "on-etcd")), "it can write")


def identities(plane: ControlPlane) -> dict[str, object]:
    """The contents of the objects in the namespace `store`, by their UIDs."""
    items = [one for kind in ("configmaps", "secrets") for one in plane.call("GET", f"{STORE}/{kind}")["items"]]
    return {one["metadata"]["uid"]: (one["data"], one["metadata"].get("deletionTimestamp")) for one in items}


def create(plane: ControlPlane, name: str, size: int = 0, finalizers: tuple[str, ...] = ()) -> Any:
    body = {"metadata": {"name": name, "finalizers": finalizers}, "data": {"text": "x" * size}}
    return plane.call("POST", f"{DEFAULT}/configmaps", body)
