"""Has clients that other people use put, read, watch and hold a lease: Go's of etcd 3.3, 3.4 and 3.5.0 (older etcdctl, and
Kubernetes up to 1.22), Python's and Node's, each over TCP and, where it can, over a Unix socket. On Cairn, Patroni also
switches over between two PostgreSQL servers, with a certificate as its only login.

  scripts/test/system exec clients                         against target/debug/cairn, or what CAIRN_BIN names
  scripts/test/system exec clients --binary /path/to/etcd  anything with etcd's flags
  scripts/test/system exec clients --install               only installs the clients

The sources are in tests/libraries/clients. They are installed through Go's module proxy, PyPI and npm, and kept in
${XDG_CACHE_HOME:-~/.cache}/cairn; a client whose tool is missing here is skipped, and the exit status is then 77.
"""

import argparse
import os
import pathlib
import shutil
import subprocess
import tempfile
from collections.abc import Callable

from tests.common.members import Cluster, Member
from tests.common.suite import CACHE, ROOT, finish, skip

SOURCES = ROOT / "tests/libraries/clients"
INSTALLED = CACHE / "clients"
# Go's clients, and the package of each.
GO = {
    "go-3.3.27": "github.com/coreos/etcd/clientv3",
    "go-3.4.13": "go.etcd.io/etcd/clientv3",
    "go-3.5.0": "go.etcd.io/etcd/client/v3",
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    default = os.environ.get("CAIRN_BIN") or str(ROOT / "target" / "debug" / "cairn")
    parser.add_argument("--binary", default=default, help="the server")
    parser.add_argument("--install", nargs="*", metavar="CLIENT", help="only install these clients, or all")
    parser.add_argument("clients", nargs="*", metavar="CLIENT", help="only run these clients")
    options = parser.parse_args()
    # Debian keeps PostgreSQL's programs out of PATH.
    os.environ["PATH"] += "".join(f":{path}" for path in pathlib.Path("/usr/lib/postgresql").glob("*/bin"))
    commands = install_clients(options.install or options.clients)
    if options.install is not None:
        finish()
    failed = False
    with tempfile.TemporaryDirectory() as folder, Cluster(pathlib.Path(folder), options.binary) as cluster:
        member, path = Member(cluster), f"{folder}/socket"
        member.serve(f"--listen-client-urls={member.client},unix://{path}")
        endpoints = {name: [member.address, member.client, f"unix://{path}"] for name in GO}
        endpoints |= {"python": [member.address, f"unix:{path}"], "node": [member.client]}
        # This one starts a member of its own.
        endpoints["patroni"] = [options.binary] if options.binary == default else []
        for name, command in commands.items():
            failed |= try_client(name, command, endpoints[name])
    finish(failed)


def install_clients(names: list[str]) -> dict[str, list[str]]:
    """The command line of each client that can be installed here. Without names, all clients are meant."""
    installers: dict[str, tuple[str, Callable[[str], list[str]]]] = {name: ("go", go) for name in GO}
    installers |= {"python": ("python3", python), "node": ("npm", node), "patroni": ("initdb", patroni)}
    commands = {}
    for name, (tool, installer) in installers.items():
        if names and name not in names:
            continue
        if not shutil.which(tool):
            skip(f"{name}: there is no {tool} in PATH")
            continue
        try:
            commands[name] = installer(name)
        except subprocess.CalledProcessError as error:
            skip(f"{name} cannot be installed: {error.stderr.decode(errors='replace').strip()[-300:]}")
    return commands


def try_client(name: str, command: list[str], endpoints: list[str]) -> bool:
    """Says how it went at each endpoint; true if something failed."""
    failed = False
    for endpoint in endpoints:
        done = subprocess.run([*command, endpoint], capture_output=True, text=True, timeout=120, check=False)
        words = (done.stdout + done.stderr).strip().splitlines() or ["no word"]
        failed |= done.returncode != 0
        print(f"{name:10} {'FAILED' if done.returncode else 'ok':7} {endpoint}: {words[-1][:300]}", flush=True)
    return failed


def install(*command: str, at: pathlib.Path) -> None:
    subprocess.run(command, cwd=at, capture_output=True, check=True)


def go(name: str) -> list[str]:
    directory = INSTALLED / f"{name}-source"
    shutil.copytree(SOURCES / name, directory, dirs_exist_ok=True)
    source = (SOURCES / "client.go").read_text()
    (directory / "main.go").write_text(source.replace(GO["go-3.5.0"], GO[name]))
    program = INSTALLED / name
    install("go", "build", "-o", str(program), ".", at=directory)
    return [str(program)]


def python(name: str) -> list[str]:
    # Newer versions of protobuf do not read the code that was generated for etcd3. etcd3gw is for the suite `day`.
    return [environment(name, "etcd3==0.12.0", "protobuf==3.20.3", "etcd3gw==2.7.0"), str(SOURCES / name / "client.py")]


def patroni(name: str) -> list[str]:
    return [environment(name, "patroni[etcd3,psycopg2-binary]==4.1.1"), str(ROOT / "tests/runner/launch"), "switchover"]


def environment(name: str, *packages: str) -> str:
    """The interpreter of a virtual environment with these packages."""
    directory = INSTALLED / name
    installed = directory / "installed"
    if not installed.exists() or installed.read_text() != " ".join(packages):
        install("python3", "-m", "venv", "--clear", str(directory), at=ROOT)
        install(f"{directory}/bin/pip", "install", "--quiet", *packages, at=ROOT)
        installed.write_text(" ".join(packages))
    return f"{directory}/bin/python"


def node(name: str) -> list[str]:
    directory = INSTALLED / name
    directory.mkdir(parents=True, exist_ok=True)
    if not (directory / "node_modules" / "etcd3").exists():
        install("npm", "install", "--silent", "--no-audit", "--no-fund", "etcd3@1.1.2", at=directory)
    shutil.copy(SOURCES / name / "client.js", directory)
    return ["node", str(directory / "client.js")]
