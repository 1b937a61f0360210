"""The pods that etcd-operator makes for etcd's image. The operator itself does not run.

They follow etcd-operator 0.3 (github.com/etcd-io/etcd-operator, internal/controller/utils.go), under the Apache License 2.0.
"""

import json

from tests.common.suite import expect
from tests.kubernetes.kubeadm.chart_cases import namespace
from tests.kubernetes.kubeadm.kube_nodes import IMAGE, Node, resource

ETCDCTL = "kubectl exec e-0 -- etcdctl --dial-timeout=30s --command-timeout=30s"
URL = "http://e-{}.e.operator.svc.cluster.local"


def operator(node: Node) -> None:
    """Grows a cluster to three members through learners, and then replaces each pod."""
    with namespace(node, "operator", volumes=0):
        node.apply(resource("Service", "e", {"clusterIP": "None", "selector": {"app": "e"}}))
        node.retry("kubectl get serviceaccount default")
        node.apply(pod(0, size=1))
        node.retry(f"{ETCDCTL} put owner ann")
        for ordinal in (1, 2):
            added = node.retry(f"{ETCDCTL} member add new --learner --peer-urls={URL.format(ordinal)}:2380 -w json")
            node.apply(pod(ordinal, size=ordinal + 1))
            node.retry(f"{ETCDCTL} member promote {json.loads(added)['member']['ID']:x}")
        for ordinal in (2, 1, 0):
            node.run(f"kubectl delete pod e-{ordinal}")
            node.apply(pod(ordinal, size=3))
            node.retry("kubectl exec e-0 -- etcdctl endpoint health --cluster")
        expect(node.run(f"{ETCDCTL} get owner --print-value-only") == "ann", "the new pods have the key")


def pod(ordinal: int, size: int) -> dict[str, object]:
    name, url = f"e-{ordinal}", URL.format(ordinal)
    variables = {
        "ETCD_DATA_DIR": "/var/lib/etcd",
        "ETCD_INITIAL_CLUSTER": ",".join(f"e-{other}={URL.format(other)}:2380" for other in range(size)),
        "ETCD_INITIAL_CLUSTER_STATE": "existing" if size > 1 else "new",
    }
    command = f"""/usr/local/bin/etcd --name={name} --listen-peer-urls=http://0.0.0.0:2380 --listen-client-urls=http://0.0.0.0:2379
        --initial-advertise-peer-urls={url}:2380 --advertise-client-urls={url}:2379"""
    container = {
        "name": "etcd",
        "image": IMAGE,
        "command": command.split(),
        "env": [{"name": key, "value": value} for key, value in variables.items()],
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/etcd"}],
    }
    volume = {"name": "data", "hostPath": {"path": f"/volumes/{name}", "type": "DirectoryOrCreate"}}
    spec = {"hostname": name, "subdomain": "e", "containers": [container], "volumes": [volume]}
    return resource("Pod", name, spec) | {"metadata": {"name": name, "labels": {"app": "e"}}}
