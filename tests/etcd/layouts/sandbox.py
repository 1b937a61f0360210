"""A root file system and a network for one case, and the starts of servers in them."""

import contextlib
import ctypes
import dataclasses
import encodings.idna  # noqa: F401 (sockets import it when Python's files are out of reach)
import fcntl
import http.client
import json
import os
import select
import signal
import socket
import struct
import subprocess
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.common.suite import PATIENCE

# The suite's working directory within a sandbox, and the programs in it.
WORK = Path("/suite")
RELEASED, NEW, ETCD = (WORK / "programs" / name for name in ("released/cairn", "new/cairn", "etcd/etcd"))
# Settings of every server. They are variables or keys of a file, so that a line can have no flag.
QUICK: Mapping[str, str | int | bool] = {"unsafe-no-fsync": True, "heartbeat-interval": 10, "election-timeout": 100}
ENVIRONMENT = {"HOME": "/home/user", "PATH": "/usr/bin:/bin", "CAIRN_TEST_WAL_SEGMENT_BYTES": "100000"}
READY = "ready to serve client requests"

CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
MS_RDONLY, MS_REMOUNT, MS_BIND, MS_REC, MS_PRIVATE = 1, 32, 0x1000, 0x4000, 0x40000
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
LIBC = ctypes.CDLL(None, use_errno=True)


def checked(result: int, what: str) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), what)


def mount(source: str | Path, target: Path, kind: str = "", flags: int = 0) -> None:
    target.mkdir(parents=True, exist_ok=True)
    checked(LIBC.mount(os.fsencode(source), bytes(target), kind.encode(), ctypes.c_ulong(flags), None), str(target))


def enter(work: Path, is_writable: bool = False) -> None:
    """Moves this process for good to an empty root in memory, with the system's libraries and `work`, and to a new network."""
    checked(LIBC.unshare(CLONE_NEWNS | CLONE_NEWNET), "unshare")
    mount("none", Path("/"), flags=MS_REC | MS_PRIVATE)
    root = work / "root"
    mount("tmpfs", root, "tmpfs")
    shared = {Path(name): root / name[1:] for name in ("/usr", "/bin", "/lib", "/lib64")} | {work: root / WORK.name}
    for outer, inner in shared.items():
        if outer.is_symlink():
            inner.symlink_to(outer.readlink())
        elif outer.exists():
            mount(outer, inner, flags=MS_BIND)
            if outer != work or not is_writable:
                mount("none", inner, flags=MS_REMOUNT | MS_BIND | MS_RDONLY)
    for name in ("proc", "dev"):
        mount(f"/{name}", root / name, flags=MS_BIND | MS_REC)
    os.chroot(root)
    os.chdir("/")
    for name in ("/etc", "/tmp", ENVIRONMENT["HOME"]):
        Path(name).mkdir(parents=True)
    Path("/etc/hosts").write_text("127.0.0.1 localhost\n")
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def variables(settings: Mapping[str, str | int | bool]) -> dict[str, str]:
    return {
        f"ETCD_{name.upper().replace('-', '_')}": value if isinstance(value, str) else json.dumps(value)
        for name, value in settings.items()
    }


def run(*command: str | Path, cwd: str | Path = "/") -> None:
    done = subprocess.run(command, cwd=cwd, env=ENVIRONMENT, capture_output=True, check=False, timeout=PATIENCE)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} has failed: {done.stderr.decode()}")


def copy(source: Path, target: Path) -> None:
    """Copies a directory. An existing `target` gets its contents."""
    target.parent.mkdir(parents=True, exist_ok=True)
    run("cp", "-a", "--sparse=always", f"{source}/.", target)


def call(method: str, body: Mapping[str, object]) -> Any:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 2379, timeout=PATIENCE)) as connection:
        connection.request("POST", f"/v3/kv/{method}", json.dumps(body))
        response = connection.getresponse()
        answer = json.loads(response.read())
    if response.status != 200:
        raise RuntimeError(f"{method} has failed: {answer}")
    return answer


def put(key: str) -> None:
    call("put", {"key": b64encode(key.encode()).decode()})


def keys() -> list[str]:
    everything = {"key": "AA==", "range_end": "AA==", "keys_only": True, "serializable": True}
    return [b64decode(one["key"]).decode(errors="replace") for one in call("range", everything).get("kvs", [])]


@dataclasses.dataclass
class Server:
    child: subprocess.Popen[bytes]
    # The lines that `wait_for` has passed, and the output after them.
    lines: list[str] = dataclasses.field(default_factory=list)
    unread: bytes = b""

    def wait_for(self, *texts: str) -> str | None:
        """The first of these texts to appear in a further line of the log, or None if the server exits before."""
        assert self.child.stdout
        deadline = time.monotonic() + PATIENCE
        while (left := deadline - time.monotonic()) > 0:
            if b"\n" in self.unread:
                line, _, self.unread = self.unread.partition(b"\n")
                self.lines.append(line.decode(errors="replace"))
                if found := [text for text in texts if text in self.lines[-1]]:
                    return found[0]
            elif select.select([self.child.stdout], [], [], left)[0]:
                if not (more := os.read(self.child.stdout.fileno(), 65536)):
                    self.child.wait(PATIENCE)
                    return None
                self.unread += more
        raise TimeoutError(f"the server logs none of {texts}, but: {self.lines[-1:]}")

    def expect(self, text: str = READY) -> None:
        if not self.wait_for(text):
            raise RuntimeError(f"{self.child.args!r} has exited: {self.lines[-1:]}")

    def stop(self) -> None:
        self.child.send_signal(signal.SIGTERM)
        self.child.communicate(timeout=PATIENCE)

    def directory_of(self, *endings: str) -> str:
        """Where it has an open file with such a name, without links."""
        for descriptor in Path(f"/proc/{self.child.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if (path := os.readlink(descriptor).removesuffix(" (deleted)")).endswith(endings):
                    return os.path.dirname(path)
        raise RuntimeError(f"the server has no open file that ends in one of {endings}")


@contextlib.contextmanager
def started(
    command: Sequence[str | Path], cwd: str | Path = "/", environment: Mapping[str, str] | None = None
) -> Iterator[Server]:
    """A server that is killed at the end. Without `environment`, it has the quick settings."""
    env = ENVIRONMENT | dict(variables(QUICK) if environment is None else environment)
    with subprocess.Popen(
        command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as child:
        try:
            yield Server(child)
        finally:
            child.kill()
