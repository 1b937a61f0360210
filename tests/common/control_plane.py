"""A real Kubernetes API server, with a member of Cairn as its etcd. Both use default ports, so they need a network namespace."""

import functools
import http
import json
import pathlib
import ssl
from collections.abc import Sequence
from typing import Any, Self

from tests.common.members import absolute, request
from tests.common.processes import Processes

TOKEN = "made-up"
KUBECONFIG = """
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: "https://127.0.0.1:PORT", certificate-authority: certs/apiserver.crt}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
users: [{name: admin, user: {token: TOKEN}}]
"""
API_SERVER = """--cert-dir=certs --token-auth-file=tokens.csv
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
    --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=https://127.0.0.1:6443
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""


class ControlPlane(Processes):
    """`programs` has those of Kubernetes."""

    def __init__(
        self,
        folder: pathlib.Path,
        programs: pathlib.Path,
        cairn: str | pathlib.Path,
        inside: Sequence[str] = (),
        endpoints: Sequence[str] = (),
        *,
        port: int = 6443,
        flags: Sequence[str] = (),
    ) -> None:
        """With `endpoints`, it uses those and starts no member. `port` and `flags` are for the API server."""
        super().__init__(folder, inside)
        self.programs, self.cairn = programs.resolve(), absolute(cairn)
        self.endpoints, self.port, self.flags = endpoints, port, flags

    def __enter__(self) -> Self:
        super().__enter__()
        self.run("openssl", "genrsa", "-out", "accounts.key", "2048")
        (self.folder / "tokens.csv").write_text(f"{TOKEN},admin,1,system:masters\n")
        (self.folder / "kubeconfig").write_text(KUBECONFIG.replace("PORT", str(self.port)).replace("TOKEN", TOKEN))
        try:
            if not self.endpoints:
                self.start("cairn", self.cairn)
            self.start_api_server()
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise
        return self

    def restart_api_server(self) -> None:
        self.processes["api-server"].kill()
        self.start_api_server()

    def start_api_server(self) -> None:
        servers = f"--etcd-servers={','.join(self.endpoints) or 'http://127.0.0.1:2379'}"
        flags = [servers, f"--secure-port={self.port}", *API_SERVER.split(), *self.flags]
        is_ready = functools.partial(self.kubectl, "get", "--raw=/readyz")
        self.start("api-server", self.programs / "kube-apiserver", *flags, is_ready=is_ready).wait_until_ready()

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        line = ["--kubeconfig=kubeconfig", "--cache-dir=cache", *arguments]
        return self.run(self.programs / "kubectl", *line, stdin=stdin)

    def call(self, method: str, path: str, body: object = None) -> Any:
        status, text = self.request(method, path, body)
        if status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise RuntimeError(f"{method} {path} of {self.folder.name}: {status} {text}")
        return json.loads(text)

    def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        """Unlike kubectl, this never retries, so every error is seen."""
        tls = ssl.create_default_context(cafile=self.folder / "certs/apiserver.crt")
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        return request(method, f"https://127.0.0.1:{self.port}", path, body, headers, tls=tls)
