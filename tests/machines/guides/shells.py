"""A root shell on a machine, which keeps its variables from one command to the next."""

import abc
import pathlib
import re
import select
import shlex
import subprocess

from tests.common.suite import HUNG, eventually
from tests.machines.guides.outputs import matches
from tests.machines.guides.pages import WORKSTATION, Block

# A starved machine can cause these at any time, and an operator would repeat the command.
TIMEOUTS = re.compile("deadline exceeded|timed out|leader changed|no leader")
FAILURES = (AssertionError, EOFError, LookupError, OSError, RuntimeError, ValueError, subprocess.CalledProcessError)


class Shell(abc.ABC):
    """Its home has the same path on the machine and in this process."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder
        self.name = folder.name
        self.home = folder / "home"
        # The outputs that differ from a page. They fail the scenario at its end, so that one run reports all.
        self.differences: list[str] = []
        self.environment = ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", f"HOME={self.home}"]

    @abc.abstractmethod
    def journal(self) -> str:
        """What the machine has logged, also after `close`."""

    @abc.abstractmethod
    def close(self) -> None:
        """Ends all processes of the machine."""

    def open(self, *inside: str) -> None:
        command, pipe = [*inside, "bash", "-o", "pipefail"], subprocess.PIPE
        self.shell = subprocess.Popen(
            command, cwd=self.folder, stdin=pipe, stdout=pipe, bufsize=0, start_new_session=True
        )
        self.run("true")

    def attempt(self, command: str) -> tuple[int, str]:
        """Types a command, and confirms its question. Returns the exit code and the output."""
        assert self.shell.stdin and self.shell.stdout
        assert self.shell.poll() is None, f"{self.name} is off, or its shell has exited"
        if "systemctl edit" in command:
            # It needs a terminal.
            command = f"script -qec {shlex.quote(command)} /dev/null < /dev/null"
        self.shell.stdin.write(f"eval {shlex.quote(command)} > ~/../output 2>&1 <<< y; echo $?\n".encode())
        status = select.select([self.shell.stdout], [], [], HUNG)[0] and self.shell.stdout.readline()
        if not status:
            self.shell.stdin.close()
            raise EOFError(f"{self.name}: `{command}` has not returned:\n{self.output()}")
        return int(status), self.output()

    def output(self) -> str:
        """What the current or the last command has printed."""
        path = self.folder / "output"
        return path.read_text(errors="replace") if path.exists() else ""

    def run(self, command: str) -> str:
        """Runs a command that must succeed. It is repeated after a timeout, or if its comment says so."""
        # `check cluster` also fails if the machine is slow.
        is_repeated = "# repeat until" in command or command == "cairn check cluster"

        def once() -> str:
            status, output = self.attempt(command)
            if status == 0:
                return output
            failure = f"{self.name}: `{command}` exited with {status}:\n{output}"
            if is_repeated or TIMEOUTS.search(output):
                raise RuntimeError(failure)
            raise AssertionError(failure)

        return eventually(once)

    def execute(self, block: Block) -> str:
        """Runs the commands of a block, compares their output with the page, and returns that of the last."""
        is_own = self.name == "operator"
        assert not block.where or is_own == (block.where == WORKSTATION), f"{block.place} is not for {self.name}"
        output = ""
        for command, shown in block.steps():
            try:
                output = self.attempt(command)[1] if shown.startswith("Error: ") else self.run(command)
            except Exception as error:
                error.add_note(f"in the block at {block.place}")
                raise
            if block.where and block.shows_output() and not matches(shown, output):
                self.differences.append(f"{block.place}: `{command}` printed\n{output}instead of\n{shown}")
        block.mark_executed()
        return output

    def append(self, path: str, block: Block) -> None:
        self.run(f"printf %s {shlex.quote(block.text)} >> {path}")
        block.mark_executed()
