"""Runs the recipes of docs/recipes as people would, several processes of each, and sees that they keep their promises: with
processes killed and stopped, and with a server that is killed and comes back behind a compaction.

  scripts/test/recipes                         against target/debug/cairn or CAIRN_BIN, and against the etcd in CAIRN_ETCD_BIN_DIR
  scripts/test/recipes --server /path/to/etcd  against this one
  scripts/test/recipes --install               only installs what the recipes in Go and Python need

What they are written with comes from Go's module proxy, PyPI and crates.io; a recipe whose language is missing here is skipped,
and the exit status is then 77.
"""

import argparse
import concurrent.futures
import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator

from tests.common.members import Cluster, Member, absolute
from tests.common.processes import Process
from tests.common.suite import CACHE, PATIENCE, ROOT, finish, free_port, skip, until

RECIPES = ROOT / "docs" / "recipes"
INSTALLED = CACHE / "recipes"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", action="append", help="the server; may be given more than once")
    parser.add_argument("recipe", nargs="?", help="only this one")
    parser.add_argument("--install", action="store_true", help="only install")
    options = parser.parse_args()
    programs = install()
    if options.install:
        finish()
    # With an example, Cargo selects the features of `cargo test --workspace`, so no dependency is built again.
    subprocess.run(["cargo", "build", "--quiet", "--workspace", "--locked", "--example", "queue"], cwd=ROOT, check=True)
    programs["queue"] = [str(ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/examples/queue")]
    cairn = os.environ.get("CAIRN_BIN") or str(ROOT / "target" / "debug" / "cairn")
    servers = options.server or [cairn]
    if not options.server:
        if etcd := os.environ.get("CAIRN_ETCD_BIN_DIR"):
            servers.append(f"{etcd}/etcd")
        else:
            skip("the recipes against etcd: CAIRN_ETCD_BIN_DIR is not set")
    programs = {name: command for name, command in programs.items() if options.recipe in (None, name)}
    for name, command in programs.items():
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert done.returncode != 0 and "usage" in done.stderr, f"{name} without arguments says {done.stderr!r}"
        assert len(done.stderr.splitlines()) == 1, done.stderr
    with concurrent.futures.ThreadPoolExecutor(len(servers)) as pool:
        runs = [pool.submit(try_all, cairn, server, programs) for server in servers]
        kept = all(run.result() for run in runs)
    finish(not kept)


def install() -> dict[str, list[str]]:
    """The command line of each recipe whose language is here, except for the one in Rust."""
    INSTALLED.mkdir(parents=True, exist_ok=True)
    programs = {"curl": [str(RECIPES / "curl" / "lock.sh")]}
    if shutil.which("go"):
        subprocess.run(["go", "build", "-o", f"{INSTALLED}/", "./..."], cwd=RECIPES / "go", check=True)
        programs |= {name: [str(INSTALLED / name)] for name in ("discovery", "lock", "election", "transfer")}
    else:
        skip("discovery, lock, election and transfer: there is no go in PATH")
    python, wanted = INSTALLED / "python", (RECIPES / "python" / "requirements.txt").read_text()
    installed = python / "installed"
    if not installed.exists() or installed.read_text() != wanted:
        subprocess.run([sys.executable, "-m", "venv", "--clear", str(python)], check=True)
        requirements = str(RECIPES / "python" / "requirements.txt")
        subprocess.run([f"{python}/bin/pip", "install", "--quiet", "--requirement", requirements], check=True)
        installed.write_text(wanted)
    for name in ("configuration", "schedule"):
        programs[name] = [f"{python}/bin/python", str(RECIPES / "python" / f"{name}.py")]
    return programs


class Server(Member):
    """A member that dies once, when all recipes are in the middle of something, and comes back behind a compaction."""

    def __init__(self, cluster: Cluster, recipes: int) -> None:
        super().__init__(cluster)
        self.is_ready = lambda: self.ctl("get", "x") is not None
        # What is changed before the compaction.
        self.meanwhile: list[Callable[[], object]] = []
        self.outage = threading.Barrier(recipes, self.die_and_return, PATIENCE)

    def die_and_return(self) -> None:
        self.restart(signal.SIGKILL)
        for change in self.meanwhile:
            change()
        revision = json.loads(self.ctl("put", "x", "", "--write-out=json") or "{}")["header"]["revision"]
        assert self.ctl("compact", str(revision)) is not None

    def ctl(self, *words: str) -> str | None:
        """What etcdctl prints; None if it fails."""
        with contextlib.suppress(RuntimeError):
            return self.cairn("ctl", *words)
        return None

    def value(self, key: str, *flags: str) -> str:
        return (self.ctl("get", "--print-value-only", key, *flags) or "").strip()


class Program(Process):
    """A process of a recipe."""

    def lines(self) -> list[str]:
        return self.output().splitlines()

    def wait_for(self, words: str) -> str:
        """The first line with these words."""
        until(f"{words!r} in {self.log}", lambda: any(words in line for line in self.lines()))
        return next(line for line in self.lines() if words in line)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        self.child.send_signal(signal.SIGSTOP)
        yield
        self.child.send_signal(signal.SIGCONT)


class Recipe:
    """Starts the processes of one recipe, and ends them."""

    def __init__(self, server: Server, name: str, command: list[str]) -> None:
        self.server, self.command = server, command
        self.directory = server.cluster.folder / name
        self.directory.mkdir()
        self.processes: list[Program] = []

    def start(self, *words: str, **environment: str) -> Program:
        return self.run([*self.command, *words], **environment)

    def run(self, command: list[str], **environment: str) -> Program:
        output = self.directory / f"output-{len(self.processes)}"
        environment = {**os.environ, "ETCD": self.server.address, **environment}
        # A group of its own, to end what it has started itself.
        self.processes.append(Program(command, output, environment=environment, has_own_session=True))
        return self.processes[-1]

    def end(self) -> None:
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.child.pid, signal.SIGKILL)
            process.child.wait()


def discovery(recipe: Recipe) -> None:
    servers = [recipe.start("serve", "127.0.0.1:0") for _ in range(3)]
    addresses = [server.wait_for("serving at").split()[-1] for server in servers]
    caller = recipe.start("call")
    for address in addresses:
        caller.wait_for(address)
    with caller.paused():
        # One stops in good order, one dies; the caller sees neither, and the changes are compacted.
        servers[0].child.terminate()
        servers[1].kill()
        recipe.server.outage.wait()
    until("only the last server is called", lambda: set(caller.lines()[-20:]) == {addresses[2]})
    new = recipe.start("serve", "127.0.0.1:0").wait_for("serving at").split()[-1]
    until("the new server is called too", lambda: set(caller.lines()[-20:]) == {addresses[2], new})


def configuration(recipe: Recipe) -> None:
    server, cache = recipe.server, str(recipe.directory / "cache.json")
    for key, value in (("colour", "green"), ("size", "7")):
        server.ctl("put", f"settings/{key}", value)
    program = recipe.start("settings/", cache)
    program.wait_for('{"colour": "green", "size": "7"}')
    server.ctl("put", "settings/colour", "blue")
    program.wait_for('{"colour": "blue", "size": "7"}')
    # Nobody tells it that a setting is gone: that was compacted before it could ask.
    server.meanwhile.append(lambda: server.ctl("del", "settings/size"))
    with program.paused():
        server.outage.wait()
    program.wait_for('{"colour": "blue"}')
    program.kill()
    away = f"127.0.0.1:{free_port()}"
    recipe.start("settings/", cache, ETCD=away).wait_for('{"colour": "blue"}')


def lock(recipe: Recipe) -> None:
    # The work lasts as long as the lease, so this costs no time: the process is stopped until the lease has expired.
    first = recipe.start("accounts", "first", "5s")
    first.wait_for("holding the lock")
    with first.paused():
        second = recipe.start("accounts", "second", "0s")
        recipe.server.outage.wait()
        second.wait_for("written with token")
    first.wait_for("refused")
    assert recipe.server.value("data/accounts") == "second"
    recipe.start("accounts", "third", "0s").wait_for("written with token")


def lock_by_curl(recipe: Recipe) -> None:
    etcd = f"http://{recipe.server.address}"
    counter = recipe.directory / "counter"
    counter.write_text("0\n")
    # Two at a time would count one of them only.
    count = f"read -r n < {counter}; sleep 0.1; echo $((n + 1)) > {counter}"
    counting = [recipe.start("counter", "bash", "-c", count, ETCD=etcd) for _ in range(5)]
    recipe.server.outage.wait()
    for process in counting:
        assert process.child.wait(PATIENCE) == 0, process.lines()
    assert counter.read_text() == "5\n"

    put = f"echo working; until [ -e {recipe.directory}/lost ]; do sleep 0.1; done; {RECIPES}/curl/put.sh late x"
    late = recipe.start("late", "bash", "-c", put, ETCD=etcd)
    late.wait_for("working")
    key = (recipe.server.ctl("get", "--prefix", "--keys-only", "late/") or "").strip()
    recipe.server.ctl("lease", "revoke", key.removeprefix("late/"))
    (recipe.directory / "lost").touch()
    late.wait_for("the lock is lost")
    assert recipe.server.value("late") == ""


def election(recipe: Recipe) -> None:
    server = recipe.server
    candidates = {name: recipe.start("office", name) for name in ("ann", "bob", "cem")}

    def leader(without: str = "") -> str:
        """Who has had the last turn, once that is another one."""
        until("somebody leads", lambda: server.value("turns/office") not in ("", without))
        return server.value("turns/office")

    first = leader()
    with candidates[first].paused():
        server.outage.wait()
        second = leader(first)
    # It goes on, finds that it leads no more, and has no further turn.
    candidates[first].wait_for("standing again")
    assert server.value("turns/office") == second
    candidates[second].child.terminate()
    assert leader(second) != second


def transfer(recipe: Recipe) -> None:
    server = recipe.server

    def balances() -> list[int]:
        """One request reads both, so they are of the same revision."""
        return [int(value) for value in server.value("balances/", "--prefix").split()]

    def start_both_ways(count: int) -> list[Program]:
        orders = [("ann", "bob", "3"), ("bob", "ann", "2")] * 2
        return [recipe.start(source, target, *[amount] * count) for source, target, amount in orders]

    for name in ("ann", "bob"):
        server.ctl("put", f"balances/{name}", "100000")
    for process in start_both_ways(25):
        assert process.child.wait(PATIENCE) == 0, process.lines()
    assert balances() == [99950, 100050], "a concurrent transfer was lost or repeated"
    recipe.start("ann", "bob", "99951").wait_for("refused")
    recipe.start("ann", "nobody", "1").wait_for("is missing")
    assert balances() == [99950, 100050], "a failed transfer has changed a balance"

    # One process is killed at work, and then the server. A transfer may be lost, but never half of one.
    processes = start_both_ways(10000)
    for process in processes:
        process.wait_for("transferred")
    processes[0].kill()
    with processes[1].paused():
        server.outage.wait()
    recipe.start("ann", "bob", "1").wait_for("transferred")
    assert sum(balances()) == 200000


def queue(recipe: Recipe) -> None:
    def read(prefix: str) -> list[dict[str, int]]:
        answer = recipe.server.ctl("get", "--prefix", prefix, "--write-out=json")
        return json.loads(answer or "{}").get("kvs", []) if answer else [{}]

    items = 100
    assert recipe.start("add", *(f"item {number}" for number in range(items))).child.wait(PATIENCE) == 0
    workers = [recipe.start("work", name) for name in ("ann", "bob", "cem")]
    for worker in workers:
        worker.wait_for("works on")
    workers[0].kill()
    recipe.server.outage.wait()
    until("all items are done", lambda: not read("queue/items/"))
    results = read("queue/results/")
    assert len(results) == items and all(result["version"] == 1 for result in results), "each once"


def schedule(recipe: Recipe) -> None:
    often, seldom = recipe.directory / "often", recipe.directory / "seldom"

    def turns(file: pathlib.Path) -> list[str]:
        return file.read_text().split() if file.exists() else []

    for _ in range(3):
        recipe.start("often", "1", "sh", "-c", f"echo $TURN >> {often}")
    until("three turns", lambda: len(turns(often)) >= 3)
    # Somebody dies at work, and another one does that turn again.
    worker = recipe.start("seldom", "1000000", "sh", "-c", f"echo $TURN >> {seldom}; exec sleep 3600")
    until("a turn has begun", lambda: len(turns(seldom)) == 1)
    worker.kill()
    recipe.start("seldom", "1000000", "sh", "-c", f"echo $TURN >> {seldom}")
    before = turns(often)
    recipe.server.outage.wait()
    until("more turns", lambda: len(turns(often)) >= len(before) + 3)
    until("the turn is repeated", lambda: len(turns(seldom)) == 2)
    assert len(set(turns(seldom))) == 1
    # All ran once, but for the one at which etcd may have died before it could note that.
    assert len(before) == len(set(before)), before
    assert len(turns(often)) <= len(set(turns(often))) + 1, turns(often)


RECIPES_BY_NAME: dict[str, Callable[[Recipe], None]] = {
    "discovery": discovery,
    "configuration": configuration,
    "lock": lock,
    "curl": lock_by_curl,
    "election": election,
    "transfer": transfer,
    "queue": queue,
    "schedule": schedule,
}


def try_all(cairn: str, binary: str, programs: dict[str, list[str]]) -> bool:
    """Whether all kept their promises on this server."""
    kind = pathlib.Path(binary).name
    with (
        tempfile.TemporaryDirectory(prefix="cairn-recipes-") as folder,
        Cluster(pathlib.Path(folder), binary) as cluster,
    ):
        cluster.client = absolute(cairn)
        server = Server(cluster, len(programs)).serve()
        with concurrent.futures.ThreadPoolExecutor(len(programs)) as pool:
            tries = [pool.submit(try_one, kind, server, name, command) for name, command in programs.items()]
            return all(one.result() for one in tries)


def try_one(kind: str, server: Server, name: str, command: list[str]) -> bool:
    recipe, began = Recipe(server, name, command), time.monotonic()
    try:
        RECIPES_BY_NAME[name](recipe)
        print(f"{kind:6} {name:14} ok in {time.monotonic() - began:.1f} s", flush=True)
        return True
    except (AssertionError, OSError, RuntimeError, ValueError, subprocess.SubprocessError) as error:
        # The others need not wait for this one.
        server.outage.abort()
        last = [line for process in recipe.processes for line in process.lines()[-3:]]
        print(f"{kind:6} {name:14} FAILED: {error!r}\n" + "\n".join(last), flush=True)
        return False
    finally:
        recipe.end()
