"""The Helm chart. Each case installs the release `cairn` in a namespace of its own, and reads it with etcd's client."""

import base64
import contextlib
import http.client
import itertools
import json
import re
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

from tests.common.suite import HUNG, expect, until
from tests.kubernetes.kubeadm.kube_nodes import Node, block, resource

CHART = "cairn scripts/kubernetes/cairn"
# For the cases without a DNS cache.
QUICK = "--set readinessProbe.initialDelaySeconds=0,readinessProbe.periodSeconds=1"
MAX_PAUSE = 3
TAG_NEW = "ctr images tag --force $(ctr images list -q | grep '/cairn:[0-9]') docker.io/library/cairn:NEW"


class Release:
    def __init__(self, node: Node) -> None:
        self.node, self.address = node, ""
        # The flags of etcdctl, if it needs more than the address of the Service.
        self.client = ""

    def helm(self, line: str, members: int = 3) -> None:
        self.node.run(f"helm {line}")
        self.settle(members)

    def settle(self, members: int = 3) -> None:
        """Waits until the pods are up to date, and are exactly the voting members."""
        self.node.run(f"kubectl rollout status statefulset cairn --timeout={2 * HUNG}s")
        self.address = self.node.get("service cairn")["spec"]["clusterIP"]
        expected = [(f"cairn-{number}", False) for number in range(members)]

        def roles() -> list[tuple[str, bool]]:
            listed = json.loads(self.etcdctl("member list --write-out=json"))["members"]
            return sorted((member.get("name", ""), member.get("isLearner", False)) for member in listed)

        until(f"{members} members vote", lambda: roles() == expected)

    def etcdctl(self, line: str) -> str:
        return self.node.retry(f"etcdctl {line} " + (self.client or f"--endpoints={self.address}:2379"))

    def keys(self) -> list[str]:
        return self.etcdctl("get '' --prefix --keys-only").split()


class Writer(threading.Thread):
    """Puts new keys through the Service. No put waits for another, which kube-proxy may have sent to a deleted pod."""

    def __init__(self, release: Release) -> None:
        super().__init__(daemon=True)
        self.release, self.stopped = release, threading.Event()
        self.began = time.monotonic()
        self.acknowledged: dict[str, float] = {}
        self.start()

    def run(self) -> None:
        while not self.stopped.wait(0.1) and self.release.node.process.poll() is None:
            threading.Thread(target=self.put, args=[uuid.uuid4().hex], daemon=True).start()

    def put(self, key: str) -> None:
        connection = http.client.HTTPConnection(self.release.address, 2379, timeout=MAX_PAUSE)
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
            connection.request("POST", "/v3/kv/put", json.dumps({"key": base64.b64encode(key.encode()).decode()}))
            if connection.getresponse().status == http.HTTPStatus.OK:
                self.acknowledged[key] = time.monotonic()

    def finish(self) -> float:
        """Checks that writes still succeed and that none is lost. Returns the longest pause in seconds."""
        so_far = len(self.acknowledged)
        until("writes succeed", lambda: len(self.acknowledged) > so_far + 10)
        self.stopped.set()
        writes = self.acknowledged.copy()
        expect(set(writes) <= set(self.release.keys()), f"all {len(writes)} writes are there")
        return max(later - earlier for earlier, later in itertools.pairwise([self.began, *sorted(writes.values())]))


@contextlib.contextmanager
def namespace(node: Node, name: str, volumes: int, dns_seconds: int = 0) -> Iterator[Release]:
    node.start_services(dns_seconds)
    if volumes:
        node.add_volumes(volumes)
    node.run(f"kubectl create namespace {name}; kubectl config set-context --current --namespace={name}")
    yield Release(node)
    node.run(f"kubectl delete namespace {name} --wait=false")


def rollout(node: Node) -> None:
    with namespace(node, "rollout", volumes=3, dns_seconds=30) as release:
        release.helm(f"install {CHART}")
        node.run("kubectl exec cairn-0 -- cairn status")
        node.run(TAG_NEW)
        writer = Writer(release)
        node.run(block("kubernetes.md", "helm rollback").splitlines()[0])
        release.settle()
        pause = writer.finish()
        expect(
            {pod["spec"]["containers"][0]["image"] for pod in node.get("pods")["items"]} == {"cairn:NEW"},
            "all pods are new",
        )
        expect(pause <= MAX_PAUSE, f"the longest pause of writes, {pause:.1f} s, is at most {MAX_PAUSE} s")


def scale(node: Node) -> None:
    with namespace(node, "scale", volumes=8) as release:
        release.helm(f"install {CHART} {QUICK} --set replicaCount=1", 1)
        writer = Writer(release)
        release.helm(f"upgrade {CHART} --reuse-values --set replicaCount=5", 5)
        five = claims(node)
        node.run(f"helm upgrade {CHART} {QUICK} --dry-run=server | grep 'replicas: 5'")
        release.helm(f"upgrade {CHART} --reuse-values --set replicaCount=3")
        release.helm(f"upgrade {CHART} --reuse-values --set replicaCount=5", 5)
        expect(claims(node) == five, "removed members return with their volumes")
        expect(not node.run("find volumes -name 'member-*'"), "their old data is deleted")
        release.helm(f"upgrade {CHART} --reuse-values --set replicaCount=3")
        old = node.get("pvc data-cairn-1")["spec"]["volumeName"]
        node.run(block("kubernetes.md", "delete pod cairn-1"))
        release.settle()
        expect(node.get("pvc data-cairn-1")["spec"]["volumeName"] != old, "a member has a new volume")
        # A member that is left behind here would cost the quorum.
        release.helm("rollback cairn 1", 1)
        release.helm("rollback cairn 3")
        writer.finish()


def pod_ids(node: Node) -> list[str]:
    return [pod["metadata"]["uid"] for pod in node.get("pods -l app.kubernetes.io/name=cairn")["items"]]


def wait_for_ready(node: Node, pods: int) -> None:
    until(f"{pods} pods are ready", lambda: node.get("statefulset cairn")["status"].get("readyReplicas", 0) == pods)


def broken(node: Node) -> None:
    """Upgrades and rollbacks beside a pod that is down."""
    with namespace(node, "broken", volumes=3) as release:
        release.helm(f"install {CHART} {QUICK}")
        node.run(TAG_NEW)
        writer, before = Writer(release), pod_ids(node)
        # This image lacks Cairn, so the pod stays down until it is replaced.
        node.run("kubectl set image pod/cairn-0 cairn=registry.example.com/pause:1")
        wait_for_ready(node, 2)
        upgrade = f"upgrade {CHART} --reuse-values"
        for line in (f"{upgrade} --set image.tag=NEW", f"{upgrade} --set replicaCount=2", "rollback cairn 1"):
            refusal = node.run(f"! helm {line} 2>&1")
            expect("Not ready: cairn-0. Repeat the change" in refusal, f"{line} names the pod that is down")
            expect(pod_ids(node) == before, "no pod is deleted")
        expect(len(release.etcdctl("member list").splitlines()) == 3, "no member is removed")
        node.run(block("kubernetes.md", "pending-rollback"))

        *mend, resume = block("kubernetes.md", "OnDelete").replace("&&", "").splitlines()
        node.run("\n".join(mend))
        expect(pod_ids(node)[1:] == before[1:], "the broken pod is replaced first")
        node.run(resume)
        release.settle()
        expect(not set(pod_ids(node)) & set(before), "the other pods follow")

        # A failed rollout stops at the highest pod, which Kubernetes also replaces first.
        for mending in ("rollback cairn", f"{upgrade} --set keepHistory=1h"):
            node.run(f"helm {upgrade} --set keepHistory=invalid")
            until("cairn-2 fails", lambda: "Error" in node.run("kubectl logs cairn-2 2>&1 || true"))
            release.helm(mending)
        writer.finish()


def owners(node: Node) -> None:
    """A scale-down after `kubectl scale`, which makes kubectl the owner of the number of pods."""
    with namespace(node, "owners", volumes=5) as release:
        release.helm(f"install {CHART} {QUICK} --set replicaCount=5", 5)
        writer = Writer(release)
        for pods in (4, 5):
            node.run(f"kubectl scale statefulset cairn --replicas {pods}")
            wait_for_ready(node, pods)
        line = f"upgrade {CHART} --reuse-values --set replicaCount=3"
        if node.site.helm == 4:
            (advice,) = re.findall("kubectl patch .*'", node.run(f"! helm {line} 2>&1"))
            release.settle(5)
            node.run(advice)
        release.helm(line)
        writer.finish()


def sync(node: Node, values: str) -> str:
    """Applies the chart by Argo CD's rules: without lookups, and with Helm's hooks for installations and upgrades
    in every sync. Returns the log of a hook that has failed."""
    manifest = node.run(f"helm template {CHART} {QUICK} --namespace=argo --set {values}")
    lines = node.run("kubectl create --dry-run=client --output=json -f - | jq --compact-output .", manifest.encode())
    objects = [json.loads(line) for line in lines.splitlines()]

    def hooks(one: Any) -> set[str]:
        return set(one["metadata"].get("annotations", {}).get("helm.sh/hook", "").split(",")) - {""}

    def run_hooks(phase: str) -> str:
        for job in (one for one in objects if hooks(one) & {f"{phase}-install", f"{phase}-upgrade"}):
            name = f"job/{job['metadata']['name']}"
            node.apply(job)
            ended = f"kubectl get {name} --output=json | jq --exit-status '.status | .succeeded // .failed'"
            node.retry(ended)
            if not node.get(name)["status"].get("succeeded"):
                return f"{name} has failed: " + node.run(f"kubectl logs {name} 2>&1; kubectl delete {name}")
            node.run(f"kubectl delete {name}")
        return ""

    if log := run_hooks("pre"):
        return log
    node.apply(*(one for one in objects if not hooks(one)))
    return run_hooks("post")


def argo(node: Node) -> None:
    """The first sync, when the Secret with the password does not exist yet, a pause, and two scale-downs."""
    with namespace(node, "argo", volumes=5) as release:
        node.run("kubectl create secret generic members --from-literal=cluster-secret=$(openssl rand -hex 32)")
        values = "auth.members.existingSecret=members,auth.rbac.rootPassword=secret,replicaCount="

        def resize(members: int) -> None:
            log = sync(node, f"{values}{members}")
            expect(not log, f"the sync with {members} members succeeds {log}")
            release.client = f"--endpoints={node.get('service cairn')['spec']['clusterIP']}:2379 --user=root:secret"
            release.settle(members)

        resize(5)
        release.etcdctl("put a x")
        resize(3)
        node.run("kubectl scale statefulset cairn --replicas 0")
        until("the pods are gone", lambda: not pod_ids(node))
        expect("Members have to be removed" in sync(node, f"{values}1"), "a paused cluster is not scaled down")
        resize(3)
        resize(1)
        release.etcdctl("put b x")
        expect(release.keys() == ["a", "b"], "the last member has the data, and accepts writes")


def pause(node: Node) -> None:
    """`kubectl scale` and `member remove`, in a release with the values of the first chart."""

    def scale_to(pods: int) -> None:
        node.run(f"kubectl scale statefulset cairn --replicas {pods}")
        until(f"{pods} pods exist", lambda: len(node.get("pods")["items"]) == pods)

    def ids() -> dict[str, int]:
        listed = json.loads(release.etcdctl("member list --write-out=json"))["members"]
        return {member.get("name", ""): member["ID"] for member in listed}

    def restarts() -> int:
        return int(node.get("pod cairn-2")["status"]["containerStatuses"][0]["restartCount"])

    with namespace(node, "pause", volumes=3) as release:
        release.helm(f"install {CHART} --values scripts/kubernetes/first-values.yaml {QUICK}")
        release.etcdctl("put owner ann")
        volumes, members = claims(node), ids()
        for pods in (0, 2):
            scale_to(pods)
            scale_to(3)
            release.settle()
            expect(ids() == members, f"the same members return from {pods} pods")

        before = restarts()
        release.etcdctl(f"member remove {members['cairn-2']:x}")
        until("the container has restarted twice", lambda: restarts() >= before + 2)
        expect(len(ids()) == 2, "a removed member stays out while its pod remains")
        node.run("kubectl delete pod cairn-2")
        release.settle()

        scale_to(2)
        release.etcdctl(f"member remove {ids()['cairn-2']:x}")
        scale_to(3)
        release.settle()
        expect(claims(node) == volumes and release.keys() == ["owner"], "the volumes and the data are the same")


def tls(node: Node) -> None:
    """With authentication, whose Job needs a certificate too."""
    with namespace(node, "tls", volumes=3) as release:
        new = "openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        node.run(f"{new} -subj /CN=ca -addext basicConstraints=CA:TRUE -out ca.crt -keyout ca.key")
        names = "subjectAltName=DNS:cairn.tls.svc.cluster.local,DNS:*.cairn-headless.tls.svc.cluster.local"
        for kind in ("peer", "client"):
            node.run(f"{new} -subj /CN={kind} -addext '{names}' -CA ca.crt -CAkey ca.key -out tls.crt -keyout tls.key")
            node.run(f"kubectl create secret generic {kind} --from-file=ca.crt,tls.crt,tls.key")
        values = "auth.client.existingSecret=client,auth.peer.existingSecret=peer,auth.peer.commonName=peer"
        node.run(f"helm install {CHART} --set {values},auth.rbac.rootPassword=secret")
        expect(
            not node.get("events --field-selector=reason=BackOff")["items"],
            "the Job waits for the members without a back-off",
        )
        node.run(f"echo {node.get('service cairn')['spec']['clusterIP']} cairn.tls.svc.cluster.local >> /etc/hosts")
        server = "--endpoints=https://cairn.tls.svc.cluster.local:2379 --cacert=ca.crt"
        certificate, login = "--cert=tls.crt --key=tls.key", "--user=root:secret"
        release.client = f"{server} {certificate} {login}"
        release.etcdctl("put owner ann")
        refusal = node.run(f"! helm upgrade {CHART} {QUICK} 2>&1")
        forgotten = [value.split("=")[0] for value in values.split(",")[:2]] + ["auth.rbac.rootPassword"]
        expect(all(value in refusal for value in forgotten), "an upgrade without the earlier values names them")
        release.helm(f"upgrade {CHART} --reuse-values {QUICK}")
        expect(release.keys() == ["owner"], "the key survives an update, which repeats the Job")
        expect(
            "user name is empty" in node.run(f"! etcdctl get owner {server} {certificate} 2>&1"),
            "clients need a password",
        )
        expect("Error" in node.run(f"! etcdctl get owner {server} {login} 2>&1"), "clients need a certificate")


def install_with_backups(release: Release) -> str:
    """Returns the command of Helm."""
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    release.node.apply(resource("PersistentVolumeClaim", "backups", spec))
    release.node.run("kubectl create secret generic keys --from-literal=key=$(openssl rand -hex 32)")
    line = f"install {CHART} {QUICK} --set backup.existingClaim=backups,backup.keySecret=keys"
    release.helm(line)
    return line


def back_up(release: Release, key: str) -> int:
    """Puts a key first, and returns its revision."""
    revision: int = json.loads(release.etcdctl(f"put {key} x --write-out=json"))["header"]["revision"]
    release.node.retry("kubectl exec cairn-0 -- cairn backup now")
    return revision


def claims(node: Node) -> set[str]:
    return {claim["metadata"]["uid"] for claim in node.get("pvc -l app.kubernetes.io/name=cairn")["items"]}


def restore(node: Node) -> None:
    """The newest state: in a release whose pods cannot start, and in a new one."""
    with namespace(node, "restore", volumes=10) as release:
        install = install_with_backups(release)
        first, old = back_up(release, "a"), claims(node)
        for claim in node.get("pvc -l app.kubernetes.io/name=cairn")["items"]:
            node.run(f"cd volumes; mv {claim['spec']['volumeName']} lost-{claim['metadata']['uid']}")
        node.run("kubectl delete pod cairn-0 cairn-1 cairn-2")
        node.run(block("kubernetes.md", "restoreIfEmpty"))
        release.settle()
        expect(release.keys() == ["a"] and not claims(node) & old, "new volumes have the newest backup")
        expect(back_up(release, "b") > first + 1, "the restore has skipped the revisions that clients may have seen")
        node.run("helm uninstall cairn; kubectl delete pvc -l app.kubernetes.io/name=cairn")
        release.helm(f"{install},backup.restoreIfEmpty=true")
        expect(release.keys() == ["a", "b"], "a new release has the newest backup")


def earlier(node: Node) -> None:
    """The restore of an earlier moment."""
    with namespace(node, "earlier", volumes=7) as release:
        install_with_backups(release)
        revision, old = back_up(release, "a"), claims(node)
        back_up(release, "b")
        commands = block("kubernetes.md", "--at=TIME")
        # As in a reader's shell, a failed command does not end the block.
        node.run("! sh", commands.replace("TIME", "999").replace("--timeout 1h", "--timeout 1s").encode())
        until("the verification fails", lambda: node.get("pod verify")["status"]["phase"] == "Failed")
        expect(claims(node) == old and release.keys() == ["a", "b"], "the volumes stay unless the restore is verified")
        node.run("kubectl delete pod verify")
        node.run(commands.replace("TIME", str(revision)))
        release.settle()
        expect(release.keys() == ["a"] and not claims(node) & old, "new volumes have the earlier state")


CASES = (scale, broken, owners, argo, pause, tls, earlier, restore, rollout)
