"""A real Kubernetes API server, with a member of Cairn as its etcd. Both use default ports, so they need a network namespace."""

import contextlib
import functools
import http.client
import json
import pathlib
import ssl
import subprocess
import sys
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Self

from suites.common.suite import PATIENCE, Process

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


class Processes:
    """Processes that run in `folder`, with `inside` before their command lines, until the `with` block is left."""

    def __init__(self, folder: pathlib.Path, inside: Sequence[str] = ()) -> None:
        self.folder, self.inside = folder, inside
        self.processes: dict[str, Process] = {}

    def __enter__(self) -> Self:
        self.folder.mkdir(exist_ok=True)
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        for name, process in self.processes.items():
            process.kill()
            if kind is RuntimeError:
                print(f"--- {name}", *self.log(name).splitlines()[-10:], sep="\n", file=sys.stderr)

    def start(self, name: str, *command: str | pathlib.Path, is_ready: Callable[[], object] | None = None) -> Process:
        self.processes[name] = Process([*self.inside, *command], self.folder / f"{name}.log", is_ready, cwd=self.folder)
        return self.processes[name]

    def log(self, name: str) -> str:
        return self.processes[name].output()

    def run(self, *command: str | pathlib.Path, stdin: str = "") -> str:
        line = [*self.inside, *map(str, command)]
        ran = subprocess.run(
            line, cwd=self.folder, input=stdin, capture_output=True, text=True, timeout=4 * PATIENCE, check=False
        )
        if ran.returncode != 0:
            raise RuntimeError(f"{' '.join(line)}: {ran.stdout}{ran.stderr}")
        return ran.stdout


class ControlPlane(Processes):
    """`programs` has those of Kubernetes."""

    def __init__(
        self,
        folder: pathlib.Path,
        programs: pathlib.Path,
        cairn: pathlib.Path,
        inside: Sequence[str] = (),
        endpoints: Sequence[str] = (),
        *,
        port: int = 6443,
        flags: Sequence[str] = (),
    ) -> None:
        """With `endpoints`, it uses those and starts no member. `port` and `flags` are for the API server."""
        super().__init__(folder, inside)
        self.programs, self.cairn = programs.resolve(), cairn.resolve()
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
        with contextlib.closing(
            http.client.HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE, context=tls)
        ) as to:
            to.request(method, path, None if body is None else json.dumps(body), headers)
            response = to.getresponse()
            return response.status, response.read().decode()
