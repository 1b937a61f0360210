"""The pods that others make for etcd's image, with all of them that a kubelet acts on.

They follow kubeadm (github.com/kubernetes/kubernetes, cmd/kubeadm/app/phases/etcd/local.go) and etcd-operator 0.3
(github.com/etcd-io/etcd-operator, internal/controller/utils.go), both under the Apache License 2.0.
"""

import pathlib
from collections.abc import Mapping

from pods import Pod, output

DATA = "/var/lib/etcd"
# Where kubeadm has etcd's certificates, on the node and in the container.
KEYS = "/etc/kubernetes/pki/etcd"


def kubeadm(node: str, address: str, others: Mapping[str, str], before_etcd_3_6: bool = False) -> Pod:
    """The static pod that `kubeadm init` puts on a node, or `kubeadm join` if there are `others`: names and peer URLs."""
    client, peer = f"https://{address}:2379", f"https://{address}:2380"
    members = ",".join(f"{name}={url}" for name, url in {**others, node: peer}.items())
    command = [
        "etcd",
        f"--advertise-client-urls={client}",
        f"--cert-file={KEYS}/server.crt",
        "--client-cert-auth=true",
        f"--data-dir={DATA}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster={members}",
        f"--key-file={KEYS}/server.key",
        f"--listen-client-urls=https://127.0.0.1:2379,{client}",
        "--listen-metrics-urls=http://127.0.0.1:2381",
        f"--listen-peer-urls={peer}",
        f"--name={node}",
        f"--peer-cert-file={KEYS}/peer.crt",
        "--peer-client-cert-auth=true",
        f"--peer-key-file={KEYS}/peer.key",
        f"--peer-trusted-ca-file={KEYS}/ca.crt",
        "--snapshot-count=10000",
        f"--trusted-ca-file={KEYS}/ca.crt",
    ]
    if others:
        command.append("--initial-cluster-state=existing")
    if before_etcd_3_6:
        command += ["--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s"]
        paths = ["health?exclude=NOSPACE&serializable=true", "health?serializable=false"]
    else:
        command += ["--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"]
        paths = ["livez", "readyz"]
    return Pod(command, volumes=[DATA, KEYS], probes=[f"http://127.0.0.1:2381/{path}" for path in paths])


def make_keys(folder: pathlib.Path, first: pathlib.Path, node: str, address: str) -> None:
    """What kubeadm makes for etcd on a node, by the authority of the first one."""
    folder.mkdir(parents=True)
    new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"]
    authority = [f"{first}/ca.crt", f"{first}/ca.key"]
    if folder == first:
        output(*new, "-subj", "/CN=etcd-ca", "-out", authority[0], "-keyout", authority[1])
    else:
        for file in authority:
            (folder / pathlib.Path(file).name).write_bytes(pathlib.Path(file).read_bytes())
    names = f"subjectAltName=DNS:{node},DNS:localhost,IP:{address},IP:127.0.0.1,IP:::1"
    signed = ["-CA", authority[0], "-CAkey", authority[1], "-addext", "basicConstraints=critical,CA:FALSE"]
    for name, subject, extensions in (
        ("server", node, [names, "extendedKeyUsage=serverAuth,clientAuth"]),
        ("peer", node, [names, "extendedKeyUsage=serverAuth,clientAuth"]),
        ("client", "kube-etcd-healthcheck-client", ["extendedKeyUsage=clientAuth"]),
    ):
        files = ["-out", f"{folder}/{name}.crt", "-keyout", f"{folder}/{name}.key"]
        added = [word for extension in extensions for word in ("-addext", extension)]
        output(*new, "-subj", f"/CN={subject}", *signed, *added, *files)


def operator(cluster: str, ordinal: int) -> Pod:
    """The pod of etcd-operator that makes the cluster one larger: of its StatefulSet, with the variables of its
    ConfigMap at that time.
    """
    domain = f"{cluster}.n.svc.cluster.local"
    members = [f"{cluster}-{other}=http://{cluster}-{other}.{domain}:2380" for other in range(ordinal + 1)]
    return Pod(
        [
            "/usr/local/bin/etcd",
            "--name=$(POD_NAME)",
            "--listen-peer-urls=http://0.0.0.0:2380",
            "--listen-client-urls=http://0.0.0.0:2379",
            f"--initial-advertise-peer-urls=http://$(POD_NAME).{cluster}.$(POD_NAMESPACE).svc.cluster.local:2380",
            f"--advertise-client-urls=http://$(POD_NAME).{cluster}.$(POD_NAMESPACE).svc.cluster.local:2379",
        ],
        volumes=[DATA],
        environment={
            "POD_NAME": f"{cluster}-{ordinal}",
            "POD_NAMESPACE": "n",
            "ETCD_DATA_DIR": DATA,
            "ETCD_INITIAL_CLUSTER": ",".join(members),
            "ETCD_INITIAL_CLUSTER_STATE": "existing" if ordinal else "new",
        },
        host=f"{cluster}-{ordinal}.{domain}",
    )
