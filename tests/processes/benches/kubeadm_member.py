"""The flags and certificates that kubeadm gives a member, apart from its name, directory and URLs.

They follow kubeadm (github.com/kubernetes/kubernetes, cmd/kubeadm/app/phases/etcd/local.go), under the Apache License 2.0.
"""

import functools
import pathlib
import subprocess
from collections.abc import Sequence

FLAGS = (
    "--cert-file=keys/server.crt",
    "--client-cert-auth=true",
    "--feature-gates=InitialCorruptCheck=true",
    "--key-file=keys/server.key",
    "--peer-cert-file=keys/peer.crt",
    "--peer-client-cert-auth=true",
    "--peer-key-file=keys/peer.key",
    "--peer-trusted-ca-file=keys/ca.crt",
    "--snapshot-count=10000",
    "--trusted-ca-file=keys/ca.crt",
    "--watch-progress-notify-interval=5s",
)


def make_keys(folder: pathlib.Path, addresses: Sequence[str] = (), users: Sequence[str] = ()) -> None:
    """The members' certificates are valid for loopback and `addresses`. Each of `users` gets a client certificate."""
    folder.mkdir(parents=True)
    run = functools.partial(subprocess.run, cwd=folder, check=True, capture_output=True)
    new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "365"]
    run([*new, "-subj", "/CN=etcd-ca", "-out", "ca.crt", "-keyout", "ca.key"])
    names = "subjectAltName=DNS:localhost,IP:127.0.0.1,IP:::1" + "".join(f",IP:{address}" for address in addresses)
    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=critical,CA:FALSE"]
    for name, subject, extensions in (
        ("server", "localhost", [names, "extendedKeyUsage=serverAuth,clientAuth"]),
        ("peer", "localhost", [names, "extendedKeyUsage=serverAuth,clientAuth"]),
        ("client", "kube-etcd-healthcheck-client", ["extendedKeyUsage=clientAuth"]),
        *((user, user, ["extendedKeyUsage=clientAuth"]) for user in users),
    ):
        added = [word for extension in extensions for word in ("-addext", extension)]
        run([*new, "-subj", f"/CN={subject}", *signed, *added, "-out", f"{name}.crt", "-keyout", f"{name}.key"])
