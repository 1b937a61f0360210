"""A FUSE mount that stands in for a network share whose server is down, or has forgotten the client's handle."""

import contextlib
import errno
import os
import struct
import subprocess
import threading
from collections.abc import Iterator, Sequence

FUSE_INIT = 26


def refuse(device: int) -> None:
    """Fails every request with ESTALE, until the mount is gone."""
    with contextlib.suppress(OSError):
        while True:
            opcode, unique = struct.unpack_from("4xIQ", os.read(device, 1 << 20))
            # Version 7.22 of the protocol, without options.
            error, body = (0, struct.pack("II16x", 7, 22)) if opcode == FUSE_INIT else (-errno.ESTALE, b"")
            # The caller may have gone.
            with contextlib.suppress(FileNotFoundError):
                os.write(device, struct.pack("IiQ", 16 + len(body), error, unique) + body)


@contextlib.contextmanager
def mounted(inside: Sequence[str], folder: str, is_stale: bool) -> Iterator[None]:
    """Covers a folder of the machine that `inside` enters. Each access fails if the share is stale, and otherwise hangs."""
    with open("/dev/fuse", "r+b", buffering=0) as file:
        device = file.fileno()
        options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
        plain = ["--internal-only", "--no-canonicalize", "--no-mtab"]
        mount = [*inside, "mount", *plain, "-t", "fuse", "-o", options, "share", folder]
        subprocess.run(mount, check=True, pass_fds=[device])
        if is_stale:
            threading.Thread(target=refuse, args=[device], daemon=True).start()
        try:
            yield
        finally:
            subprocess.run([*inside, "umount", *plain, "--force", "--lazy", folder], check=True)
