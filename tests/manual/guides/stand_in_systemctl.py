"""Stands in for systemctl: runs the program of a unit file, with its user and its variables.

A service that fails is not restarted, and has no sandbox. scripts/test/packages runs the unit under the real systemd.
"""

import os
import pathlib
import re
import select
import shlex
import socket
import subprocess
import sys

import daemons


def unit_file(name: str) -> pathlib.Path:
    paths = (pathlib.Path(f"{top}/systemd/system/{name}.service") for top in ("/etc", "/usr/lib"))
    return next(path for path in paths if path.exists())


def assignments(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))


def start(name: str, waits: bool = True) -> None:
    """As with Type=notify, returns when the service reports that it is ready."""
    if daemons.find(name):
        return
    unit = assignments(unit_file(name).read_text())
    variables = assignments(unit.get("Environment", ""))
    if settings := unit.get("EnvironmentFile"):
        variables |= assignments(pathlib.Path(settings.removeprefix("-")).read_text())
    owner = ["-o", unit["User"], "-g", unit["Group"]]
    subprocess.run(["install", "-d", "-m", "0700", *owner, f"/var/lib/{unit['StateDirectory']}"], check=True)
    notices = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notices.bind(f"\0{name}")
    variables |= {"NOTIFY_SOCKET": f"@{name}", "PATH": "/usr/local/bin:/usr/bin"}
    as_user = ["setpriv", f"--reuid={unit['User']}", f"--regid={unit['Group']}", "--clear-groups"]
    process = daemons.start(name, [*as_user, *shlex.split(unit["ExecStart"])], variables)
    while waits:
        if process in select.select([process, notices.fileno()], [], [])[0]:
            sys.exit(f"{name}.service has exited")
        waits = b"READY=1" not in notices.recv(4096)


def main() -> None:
    match [word.removesuffix(".service") for word in sys.argv[1:]]:
        case ["start", name] | ["enable", "--now", name]:
            start(name)
        case ["stop", name]:
            daemons.stop(name)
        case ["restart", name]:
            daemons.stop(name)
            start(name)
        case ["--no-block", "try-restart", name]:
            if daemons.find(name):
                daemons.stop(name)
                start(name, waits=False)
        case ["edit", "--full", name]:
            subprocess.run([*os.environ["SYSTEMD_EDITOR"].split(), unit_file(name)], check=True)
        case ["daemon-reload"]:
            pass
        case words:
            sys.exit(f"the stand-in for systemctl does not know {words}")


if __name__ == "__main__":
    main()
