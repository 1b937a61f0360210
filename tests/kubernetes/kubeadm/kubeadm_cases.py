"""Cairn as the etcd of a kubeadm cluster."""

import collections
import json
import re

from tests.common.suite import HUNG, eventually, expect, until
from tests.kubernetes.kubeadm.kube_nodes import IMAGE, SETTINGS, Node, block

KEYS = "/etc/kubernetes/pki/etcd"
CERTIFICATES = ("server", "peer", "healthcheck-client")
TLS = f"--cacert={KEYS}/ca.crt --cert={KEYS}/healthcheck-client.crt --key={KEYS}/healthcheck-client.key"
LOCAL = f"--endpoints=https://127.0.0.1:2379 --dial-timeout=30s --command-timeout=30s {TLS}"
# The steps that each cluster has passed, by its first node.
steps: dict[str, set[str]] = collections.defaultdict(set)


def init(node: Node) -> None:
    node.init(SETTINGS)
    check(node, IMAGE, "init")


def migrate(node: Node) -> None:
    node.init("")
    check(node, node.etcd_image, "etcd")
    # In the ConfigMap, the ClusterConfiguration is indented by four spaces.
    added = "".join(rf"\n    {line}" for line in SETTINGS.splitlines() if "image" in line)
    node.run(editor(node, f"s|^ *local:$|&{added}|") + block("kubernetes.md", "kubectl edit"))
    check(node, IMAGE, "migrate")


def renew(node: Node) -> None:
    """The member is not restarted."""
    old = serials(node)
    for name in CERTIFICATES:
        node.run(f"kubeadm certs renew etcd-{name}")
    check_renewed(node, old)


def upgrade(node: Node) -> None:
    old = serials(node)
    node.install("new")
    # These checks need the real images of `pause` and CoreDNS.
    ignored = "CreateJob,CoreDNSUnsupportedPlugins,CoreDNSMigration"
    node.run(f"kubeadm upgrade apply {node.version} --yes --ignore-preflight-errors=SystemVerification,{ignored}")
    node.run("systemctl restart kubelet")
    check(node, IMAGE, "upgrade")
    expect(
        json.loads(node.retry("kubectl get --raw /version"))["gitVersion"] == node.version,
        f"Kubernetes is {node.version}",
    )
    check_renewed(node, old)


def join(node: Node) -> None:
    second = node.joined = Node(node.site, node.release)
    key = node.retry("kubeadm init phase upload-certs --upload-certs --config kubeadm.yaml").split()[-1]
    command = node.retry(f"kubeadm token create --print-join-command --certificate-key {key}")
    second.run(f"{command} --ignore-preflight-errors=SystemVerification,NumCPU")
    check(node, IMAGE, "join", at=second)


def reset(node: Node) -> None:
    if not node.joined:
        join(node)
    assert node.joined
    node.joined.run("kubeadm reset --force")
    expect(not node.joined.run("ls -A /var/lib/etcd"), "the reset has deleted the member's data")
    node.joined.power_off()
    node.joined = None
    check(node, IMAGE, "reset")


def back(node: Node) -> None:
    if node.joined:
        reset(node)
    node.retry(editor(node, "/^        image/d") + "kubectl edit configmap kubeadm-config -n kube-system")
    edit = editor(node, f"s|{IMAGE}|{node.etcd_image}|")
    for command in block("migrate-from-etcd.md", "/etc/kubernetes").splitlines():
        (node.retry if "# repeat" in command else node.run)(edit + command)
    check(node, node.etcd_image, "back")


def serials(node: Node) -> list[str]:
    return [node.run(f"openssl x509 -noout -serial -in {KEYS}/{name}.crt") for name in CERTIFICATES]


def check_renewed(node: Node, old: list[str]) -> None:
    new = serials(node)
    expect(not set(old) & set(new), "kubeadm has renewed the member's three certificates")
    served = (
        f"for port in 2379 2380; do openssl s_client -connect {node.address}:$port | openssl x509 -noout -serial; done"
    )
    until("the member serves the new certificates", lambda: node.run(served).split() == new[:2])


def editor(node: Node, script: str) -> str:
    """A line of sh after which the editor runs this script of sed."""
    node.run("cat > /tmp/edit.sed", script.encode())
    return "export EDITOR='sed -i -f /tmp/edit.sed'\n"


def check(node: Node, image: str, step: str, at: Node | None = None) -> None:
    """The member `at` a node runs this image, and has what the API server wrote after each step so far."""
    at = at or node

    def is_ready() -> bool:
        pod = at.get(f"pod etcd-{at.name} -n kube-system")
        return pod["spec"]["containers"][0]["image"] == image and any(
            one["ready"] for one in pod["status"].get("containerStatuses", [])
        )

    until(f"{image} is ready on {at.name}", is_ready, HUNG)
    eventually(lambda: at.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"after-{step}"}}))
    steps[node.name].add(step)
    keys = at.retry(f"etcdctl {LOCAL} get /registry/configmaps/default/after- --prefix --keys-only")
    expect(set(re.findall(r"after-(\w+)", keys)) == steps[node.name], f"{step}: {image} has all objects")
    members = json.loads(at.retry(f"etcdctl {LOCAL} member list --write-out=json"))["members"]
    roles = {member.get("name"): member.get("isLearner", False) for member in members}
    expect(roles == {node.name: False, at.name: False}, f"{step}: the members are the nodes, and all vote")


CASES = (migrate, renew, upgrade, join, reset, back)
