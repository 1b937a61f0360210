"""Starts a cluster of real processes on this machine, tells how to use it, and stops it at Ctrl-C.

  scripts/test/system exec local-cluster                          three members of a release build, which is made if needed
  scripts/test/system exec local-cluster --members 5
  scripts/test/system exec local-cluster --binary /path/to/etcd   anything with etcd's flags
  scripts/test/system exec local-cluster --namespaces             each member in a network namespace of its own (Linux, root):
                                                                  links can then be cut, slowed, and made to lose and reorder
  scripts/test/system exec local-cluster -- --snapshot-count 100  what follows -- goes to every member

Data and logs are in target/cluster, or where --data-dir says; started again, the members go on from
there. While it runs it takes commands, one a line; `help` lists them.
"""

import argparse
import contextlib
import pathlib
import queue
import shutil
import signal
import subprocess
import sys
import threading

from tests.common import namespaces
from tests.common.members import Cluster, Member, initial_cluster
from tests.common.suite import ROOT, until

HELP = """\
status                  what each member is doing
kill N                  kill -9            start N     start it again
stop N                  SIGTERM            pause N     SIGSTOP (and `continue N`)
quit                    stop all, as Ctrl-C does
with --namespaces also:
cut A B                 nothing passes between two members      cut-one-way A B   nothing from A to B
isolate A               nothing passes between A and the others
slow A B FAULT...       both ways; `all` for every member; a FAULT is delay=20ms, jitter=5ms, loss=5%,
                        reorder=10%, duplicate=1%
heal                    all links as they were"""


def main() -> None:
    options = arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    signal.signal(signal.SIGHUP, lambda *_: sys.exit(129))
    network = None
    console = None
    try:
        binary = options.binary or build()
        if options.namespaces:
            network = namespaces.Network(options.members)
        console = Console(options, binary, network)
        console.start_all()
        console.introduce()
        console.obey(options.driven)
    except KeyboardInterrupt:
        print()
    except (OSError, RuntimeError, subprocess.CalledProcessError) as error:
        print(f"cluster: {error}", file=sys.stderr)
        sys.exit(1)
    finally:
        # A second Ctrl-C must not leave anything behind.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if console:
            console.end_all()
        if network:
            network.close()


def arguments() -> argparse.Namespace:
    description, _, rest = (__doc__ or "").partition("\n")
    parser = argparse.ArgumentParser(
        description=description, epilog=rest, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--members", type=int, default=3, metavar="N", choices=range(1, 10))
    parser.add_argument("--data-dir", type=pathlib.Path, default=ROOT / "target/cluster", metavar="DIR")
    parser.add_argument("--binary", type=pathlib.Path, metavar="PATH", help="[default: a release build of cairn]")
    parser.add_argument(
        "--port",
        type=int,
        default=2379,
        metavar="P",
        help="the first of two ports for each member, for clients and for members [default: 2379]",
    )
    parser.add_argument("--namespaces", action="store_true", help="one network namespace for each member")
    parser.add_argument("--driven", action="store_true", help="stop when the standard input ends")
    parser.add_argument("flags", nargs="*", help="flags for every member, after --")
    return parser.parse_args()


def build() -> pathlib.Path:
    command = ["cargo", "build", "--release", "--package", "cairn", "--bin", "cairn"]
    subprocess.run(command, cwd=ROOT, check=True)
    return ROOT / "target/release/cairn"


class Console:
    """Obeys the commands of `HELP`."""

    def __init__(self, options: argparse.Namespace, binary: pathlib.Path, network: namespaces.Network | None) -> None:
        if not binary.is_file():
            raise RuntimeError(f"{binary} does not exist")
        # So that no member outlives this script, however that ends.
        inside = ["setpriv", "--pdeathsig", "KILL", "--"] if shutil.which("setpriv") else []
        flags = ["--initial-cluster-token=cairn-local", "--initial-cluster-state=new"]
        self.cluster = Cluster(options.data_dir, binary.resolve(), *flags, inside=inside, cwd=pathlib.Path.cwd())
        self.network, self.flags = network, options.flags
        self.members: list[Member] = []
        self.paused: set[Member] = set()
        for number in range(1, options.members + 1):
            port = options.port if network else options.port + 2 * (number - 1)
            host, inside = (network.address(number), network.inside(number)) if network else ("127.0.0.1", [])
            member = Member(self.cluster, f"m{number}", f"http://{host}:{port}", f"http://{host}:{port + 1}", inside)
            # Ctrl-C is for this script, which then asks each member to end.
            member.has_own_session = True
            self.members.append(member)

    def start_all(self) -> None:
        for member in [member.launch(initial_cluster(self.members), *self.flags) for member in self.members]:
            member.wait_until_ready(60)

    def introduce(self) -> None:
        endpoints = ",".join(member.client for member in self.members)
        print(f"{len(self.members)} members of {self.cluster.binary}; data and logs are in {self.cluster.folder}\n")
        for member in self.members:
            print(f"  {member.name}  clients {member.client}  members {member.peer}  pid {member.child.pid}")
        print(
            f"""
In another shell:

  export ETCDCTL_ENDPOINTS={endpoints}
  etcdctl endpoint status -w table
  etcdctl put greeting hello && etcdctl get greeting
  etcdctl member list

Here: `kill 1`, `start 1`, `pause 2`, `continue 2`; `help` lists all. Ctrl-C stops all members.
""",
            flush=True,
        )

    def obey(self, driven: bool) -> None:
        lines: queue.Queue[str | None] = queue.Queue()
        threading.Thread(target=read, args=(lines,), daemon=True).start()
        ends_with_input = driven or (sys.stdin is not None and sys.stdin.isatty())
        while True:
            self.tell_of_ended()
            try:
                line = lines.get(timeout=0.5)
            except queue.Empty:
                continue
            if line is None:
                if ends_with_input:
                    return
                # The commands of a pipe or a file were obeyed; the members run on until Ctrl-C.
                continue
            try:
                if self.command(line.split()) == "quit":
                    return
                print("ok", flush=True)
            except (RuntimeError, ValueError, KeyError, IndexError) as error:
                print(f"error: {error}", flush=True)

    def tell_of_ended(self) -> None:
        for member in self.members:
            if member.has_crashed():
                member.kill()
                print(f"{member.name} has ended:\n{tail(member.log)}", flush=True)

    def command(self, words: list[str]) -> str | None:
        if not words:
            return None
        verb, rest = words[0], words[1:]
        signals = {"pause": signal.SIGSTOP, "continue": signal.SIGCONT}
        if verb == "quit":
            return "quit"
        if verb == "help":
            print(HELP)
        elif verb == "status":
            for member in self.members:
                state = "paused" if member in self.paused else "runs"
                print(f"{member.name} {state if member.runs() else 'does not run'}")
        elif verb == "start":
            member = self.member(rest[0])
            if member.runs():
                raise RuntimeError(f"{member.name} runs already")
            self.paused.discard(member)
            member.start()
        elif verb in ("kill", "stop"):
            self.running(rest[0]).stop(signal.SIGKILL if verb == "kill" else signal.SIGTERM, 30)
        elif verb in signals:
            member = self.running(rest[0])
            member.child.send_signal(signals[verb])
            (self.paused.add if verb == "pause" else self.paused.discard)(member)
        elif verb in namespaces.COMMANDS:
            if not self.network:
                raise RuntimeError("that needs --namespaces")
            self.network.command(verb, rest)
        else:
            raise RuntimeError(f"no such command: {verb}; `help` lists them")
        return None

    def member(self, number: str) -> Member:
        if not number.isdigit() or not 1 <= int(number) <= len(self.members):
            raise RuntimeError(f"no such member: {number}")
        return self.members[int(number) - 1]

    def running(self, number: str) -> Member:
        member = self.member(number)
        if not member.runs():
            raise RuntimeError(f"{member.name} does not run")
        return member

    def end_all(self) -> None:
        with self.cluster, contextlib.suppress(RuntimeError):
            for member in self.cluster.started:
                member.child.send_signal(signal.SIGCONT)
                member.child.terminate()
            until("all have exited", lambda: not any(member.runs() for member in self.cluster.started), 10)


def read(lines: "queue.Queue[str | None]") -> None:
    """Hands over the lines of the standard input, and None at its end."""
    # sys.stdin has a lock, which a thread that still reads would hold when the script ends.
    with contextlib.suppress(OSError), open(0, "rb", buffering=0, closefd=False) as stdin:
        for line in stdin:
            lines.put(line.decode(errors="replace"))
    lines.put(None)


def tail(log: pathlib.Path) -> str:
    lines = log.read_text(errors="replace").splitlines()[-5:]
    return "\n".join("  " + line for line in lines)
