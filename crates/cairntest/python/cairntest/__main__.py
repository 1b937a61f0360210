"""Runs the binary: `python -m cairntest ARGUMENTS`, and the command `cairn` that the wheel installs."""

import os
import pathlib
import signal
import sys

from . import find_binary


def main() -> None:
    bundled = pathlib.Path(__file__).with_name("cairn")
    # Python ignores these signals, and the binary would inherit that.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    os.execv(bundled if bundled.is_file() else find_binary(), ["cairn", *sys.argv[1:]])


if __name__ == "__main__":
    main()
