"""Runs a command as an old server would: in a root directory with its libraries, and with the system calls of Linux 3.10.

  tests/runner/launch old-server ROOT COMMAND ...

A seccomp filter refuses what that kernel lacks. Files in /proc and /sys stay those of this kernel. Needs root.
"""

import ctypes
import errno
import os
import platform
import struct
import subprocess
import sys

# The numbers of system calls. `finit_module` is the last one of Linux 3.10.
CALLS = {
    "finit_module": {"x86_64": 313, "aarch64": 273},
    "fcntl": {"x86_64": 72, "aarch64": 25},
    "madvise": {"x86_64": 28, "aarch64": 233},
    "mlockall": {"x86_64": 151, "aarch64": 230},
    "openat": {"x86_64": 257, "aarch64": 56},
    "prctl": {"x86_64": 157, "aarch64": 167},
    "setsockopt": {"x86_64": 54, "aarch64": 208},
}
# Instructions of classic BPF.
LOAD, EQUAL, GREATER, HAS_BIT, RETURN = 0x20, 0x15, 0x25, 0x45, 0x06
# A call fails with the error if its argument at that position passes the comparison.
LATER_ARGUMENTS = [
    # Locks of open file descriptions, and seals.
    *(("fcntl", 1, EQUAL, command, errno.EINVAL) for command in (36, 37, 38)),
    ("fcntl", 1, GREATER, 1032, errno.EINVAL),
    # From PR_SET_THP_DISABLE on.
    ("prctl", 0, GREATER, 40, errno.EINVAL),
    # MADV_FREE, and from MADV_WIPEONFORK on.
    ("madvise", 2, EQUAL, 8, errno.EINVAL),
    ("madvise", 2, GREATER, 17, errno.EINVAL),
    # MCL_ONFAULT.
    ("mlockall", 0, HAS_BIT, 4, errno.EINVAL),
    # TCP_NOTSENT_LOWAT.
    ("setsockopt", 2, EQUAL, 25, errno.ENOPROTOOPT),
    # O_TMPFILE.
    ("openat", 2, HAS_BIT, 0o20000000, errno.EISDIR),
]
FAIL, ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 22, 2
CLONE_NEWNS = 0x2_0000


def instruction(code: int, value: int, skip_if_false: int = 0) -> bytes:
    return struct.pack("HBBI", code, 0, skip_if_false, value)


def program() -> list[bytes]:
    calls = {call: numbers[platform.machine()] for call, numbers in CALLS.items()}
    number = instruction(LOAD, 0)
    lines = [number, instruction(GREATER, calls["finit_module"], 1), instruction(RETURN, FAIL | errno.ENOSYS)]
    for call, position, comparison, value, error in LATER_ARGUMENTS:
        lines += [number, instruction(EQUAL, calls[call], 3), instruction(LOAD, 16 + 8 * position)]
        lines += [instruction(comparison, value, 1), instruction(RETURN, FAIL | error)]
    return [*lines, instruction(RETURN, ALLOW)]


def main() -> None:
    root, *command = sys.argv[1:]
    libc = ctypes.CDLL(None, use_errno=True)

    def check(result: int) -> None:
        if result != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    # The mounts end with the command, and nothing that deletes the root directory sees them.
    check(libc.unshare(CLONE_NEWNS))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for directory in ("/dev", "/proc", "/sys"):
        subprocess.run(["mount", "--mkdir", "--rbind", directory, root + directory], check=True)
    os.chroot(root)
    os.chdir("/")
    lines = program()
    code = ctypes.create_string_buffer(b"".join(lines))
    check(libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HP", len(lines), ctypes.addressof(code))))
    os.execv(command[0], command)
