"""Stands in for systemctl: runs the program of a unit file, with its user and its variables.

A service that fails is not restarted, and its only sandbox is that /srv and /var/lib are read-only. scripts/test/packages
runs the unit under the real systemd.
"""

import fcntl
import os
import pathlib
import re
import select
import shlex
import shutil
import socket
import subprocess
import sys

import daemons


def unit_file(name: str) -> pathlib.Path:
    paths = (pathlib.Path(f"{top}/systemd/system/{name}.service") for top in ("/etc", "/usr/lib"))
    return next(path for path in paths if path.exists())


def assignments(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))


def words_of(text: str, key: str) -> list[str]:
    """A setting whose lines add up."""
    return " ".join(re.findall(f"^{key}=(.*)", text, re.MULTILINE)).split()


def job_file(name: str) -> int:
    return os.open(f"/run/{name}.job", os.O_CREAT)


def start(name: str, waits: bool = True, blocks: bool = True) -> None:
    """As with Type=notify, returns when the service reports that it is ready."""
    if daemons.find(name):
        # A job of --no-block holds this lock until the service is ready.
        fcntl.flock(job_file(name), fcntl.LOCK_EX)
        return
    text = unit_file(name).read_text().replace("%H", socket.gethostname())
    if not text:
        sys.exit(f"{name}.service is masked")
    unit = assignments(text)
    variables = assignments("\n".join(words_of(text, "Environment")))
    if settings := unit.get("EnvironmentFile"):
        variables |= assignments(pathlib.Path(settings.removeprefix("-")).read_text())
    state = [f"/var/lib/{folder}" for folder in words_of(text, "StateDirectory")]
    for folder in state:
        subprocess.run(["install", "-d", "-m", "0700", "-o", unit["User"], "-g", unit["User"], folder], check=True)
    mounts = []
    if unit.get("ProtectSystem") == "strict":
        writable = [path.removeprefix("-") for path in state + words_of(text, "ReadWritePaths")]
        mounts += [f"mount --rbind {path} {path}" for path in writable if os.path.exists(path)]
        mounts += [f"mount -o remount,bind,ro {path}" for path in ("/srv", "/var/lib") if path not in writable]
    sandbox = ["unshare", "--mount", "sh", "-ec", "\n".join([*mounts, 'exec "$@"']), "sh"]
    notices = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notices.bind(f"\0{name}")
    variables |= {"NOTIFY_SOCKET": f"@{name}", "INVOCATION_ID": "1", "PATH": "/usr/local/bin:/usr/bin"}
    as_user = ["setpriv", f"--reuid={unit['User']}", f"--regid={unit['User']}", "--clear-groups"]
    process = daemons.start(name, [*sandbox, *as_user, *shlex.split(unit["ExecStart"])], variables)
    fcntl.flock(job_file(name), fcntl.LOCK_EX)
    if not blocks and os.fork():
        return
    while waits:
        if process in select.select([process, notices.fileno()], [], [])[0]:
            sys.exit(f"{name}.service has exited")
        waits = b"READY=1" not in notices.recv(4096)


def main() -> None:
    match [word.removesuffix(".service") for word in sys.argv[1:]]:
        case ["start", name] | ["enable", "--now", name]:
            start(name)
        case ["enable", "--now", "--no-block", name]:
            start(name, blocks=False)
        case ["stop", name] | ["disable", "--now", name]:
            daemons.stop(name)
        case ["restart", name]:
            daemons.stop(name)
            start(name)
        case ["--no-block", "try-restart", name]:
            if daemons.find(name):
                daemons.stop(name)
                start(name, waits=False)
        case ["edit", "--full", name]:
            copy = pathlib.Path(f"/etc/systemd/system/{name}.service")
            if not copy.exists():
                shutil.copy(unit_file(name), copy)
            subprocess.run([*os.environ["SYSTEMD_EDITOR"].split(), copy], check=True)
        case ["mask", name]:
            os.symlink("/dev/null", f"/etc/systemd/system/{name}.service")
        case ["daemon-reload"]:
            pass
        case words:
            sys.exit(f"the stand-in for systemctl does not know {words}")


if __name__ == "__main__":
    main()
