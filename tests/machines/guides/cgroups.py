"""Control groups below that of this process. The machines' systemd needs them, and they would outlive any namespace."""

import contextlib
import fcntl
import os
import pathlib
import re
import tempfile
from collections.abc import Iterator

from tests.common.suite import until

PREFIX = "cairn-guides-"


def remove(group: pathlib.Path) -> None:
    """Kills all its processes at once."""
    with contextlib.suppress(FileNotFoundError):
        (group / "cgroup.kill").write_text("1")

    def is_gone() -> bool:
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
        return not group.exists()

    until(f"{group} is removed", is_gone)


@contextlib.contextmanager
def locked(group: pathlib.Path, flags: int = 0) -> Iterator[None]:
    descriptor = os.open(group, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
        yield
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def temporary() -> Iterator[pathlib.Path]:
    """It is locked while in use, so that the next suite recognises and removes that of a killed one."""
    top = re.findall(r"(\S+) cgroup2 ", pathlib.Path("/proc/mounts").read_text())[0]
    (own,) = re.findall("^0::/(.*)", pathlib.Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    parent = pathlib.Path(top, own)
    with contextlib.ExitStack() as stack:
        with locked(parent):
            for other in parent.glob(f"{PREFIX}*"):
                with contextlib.suppress(BlockingIOError, FileNotFoundError), locked(other, fcntl.LOCK_NB):
                    remove(other)
            group = pathlib.Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
            stack.enter_context(locked(group))
        stack.callback(remove, group)
        yield group
