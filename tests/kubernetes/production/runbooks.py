"""The procedures of the manual that restart or replace servers, one after the other on the same cluster.

They run after the load, since requests may fail during them. The sessions of the Go clients go on.
"""

import functools
import json
import pathlib
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tests.common.suite import until
from tests.kubernetes.production.deployment import HOSTS, MEMBERS, Deployment
from tests.kubernetes.production.monitor import SAVED
from tests.kubernetes.production.traffic import GoClients

# The seconds after which a step counts as hung, and the TTL of the sessions in applications.go.
HUNG = 600
SESSION = 30
UPGRADE_ORDER = ["standby", *MEMBERS]


wait = functools.partial(until, seconds=HUNG)


class Runbooks:
    def __init__(
        self, deployment: Deployment, settings: dict[str, str], clients: GoClients, released: pathlib.Path | None
    ) -> None:
        self.deployment, self.settings, self.clients = deployment, settings, clients
        self.sessions = self.count_sessions()
        self.marks = 0
        self.released = released
        # The command lines of this version.
        self.commands = {name: process.command for name, process in deployment.processes.items()}

    def upgrades(self) -> list[Callable[[], None]]:
        """They follow docs/upgrade.md. The last release rewrites each database before the upgrade."""
        return [self.decompress, self.roll_back, self.upgrade, self.compress, self.keep_all_sessions]

    def others(self) -> list[Callable[[], None]]:
        planned = [self.restart_each_member, self.move, self.move_back, self.replace_a_disk]
        # After each, all clients log in again before they renew a lease. The next one must not interrupt that.
        checked = [step for runbook in planned for step in (runbook, self.keep_all_sessions)]
        return [*checked, self.lose_the_region, self.move_back, self.restore]

    def decompress(self) -> None:
        for name in self.compressed():
            self.restart(name, self.without_compression(name))
            self.defragment(name, compresses=False)

    def roll_back(self) -> None:
        for name in UPGRADE_ORDER:
            command = self.without_compression(name)
            command[command.index(str(self.deployment.binary))] = str(self.released)
            self.restart(name, command)
        self.keep_all_sessions()
        with ThreadPoolExecutor(len(UPGRADE_ORDER)) as pool:
            list(pool.map(functools.partial(self.defragment, compresses=False), UPGRADE_ORDER))
        self.expect_all_data()

    def upgrade(self) -> None:
        for name in UPGRADE_ORDER:
            self.restart(name, self.without_compression(name))

    def compress(self) -> None:
        for name in self.compressed():
            self.restart(name, self.commands[name])
            self.defragment(name, compresses=True)
        self.expect_all_data()

    def restart_each_member(self) -> None:
        for name in MEMBERS:
            self.deployment.processes[name].restart()
        self.expect_voters(MEMBERS)

    def move(self) -> None:
        self.deployment.command("replica", "promote", "--planned", at="standby")
        self.expect_voters(["standby"])

    def move_back(self) -> None:
        self.deployment.command("replica", "promote", "--planned")
        self.expect_voters(MEMBERS)

    def replace_a_disk(self) -> None:
        self.empty(["m2"])
        self.start(["m2"])
        self.expect_voters(MEMBERS)

    def keep_all_sessions(self) -> None:
        # A lease that is no longer renewed shows only when it expires.
        time.sleep(SESSION)
        count = self.count_sessions()
        if count < self.sessions or "leases" in self.clients.report.failures:
            raise RuntimeError(f"{count} of {self.sessions} are left: {self.clients.report.failures.get('leases')}")

    def lose_the_region(self) -> None:
        lost = [self.deployment.processes[name] for name in MEMBERS]
        for process in lost:
            process.kill()
        self.deployment.command("replica", "promote", "--failover", at="standby")
        for process in lost:
            process.start()
        wait("the old members give way", lambda: all("has replaced this cluster" in it.output() for it in lost))
        self.empty(MEMBERS)
        self.start(MEMBERS, {"replica-of": f"https://{HOSTS['standby']}:2380"})
        self.expect_voters(["standby"])

    def restore(self) -> None:
        self.deployment.command("backup", "now")
        self.empty(MEMBERS)
        flags = [f"--data-dir={self.deployment.data}/m1"]
        if key := self.deployment.own_settings["m1"].get("backup-key-file"):
            flags.append(f"--key-file={key}")
        self.deployment.cairn("restore", f"file://{self.deployment.backups}", *flags)
        self.start(MEMBERS)
        self.empty(["standby"])
        self.start(["standby"])
        self.expect_voters(MEMBERS)

    def compressed(self) -> list[str]:
        return [name for name, command in self.commands.items() if command != self.without_compression(name)]

    def without_compression(self, name: str) -> list[str]:
        return [word for word in self.commands[name] if not word.startswith("--compression=")]

    def restart(self, name: str, command: list[str]) -> None:
        """Also writes and reads, so that each mix of versions does."""
        process = self.deployment.processes[name]
        process.command = command
        process.restart()
        self.expect_voters(MEMBERS)

    def defragment(self, name: str, compresses: bool) -> None:
        self.deployment.command("ctl", "defrag", at=name)
        saved = self.deployment.metrics(name).get(SAVED, 0)
        if (saved > 0) != compresses:
            raise RuntimeError(f"compression saves {saved:.0f} bytes on {name}")

    def expect_all_data(self) -> None:
        """Compares each pod with its last write. The client spreads its reads over the members."""
        before = self.clients.report.failures
        self.clients.send("finish")
        wait("the pods are read", self.clients.is_done)
        after = self.clients.report.failures
        if any(after.get(criterion) != before.get(criterion) for criterion in ("data", "requests")):
            raise RuntimeError(f"the clients report {after}")

    def empty(self, names: list[str]) -> None:
        for name in names:
            self.deployment.processes[name].kill()
        for name in names:
            shutil.rmtree(self.deployment.data / name)

    def start(self, names: list[str], more: dict[str, str] | None = None) -> None:
        for name in names:
            self.deployment.launch(name, self.settings | (more or {}))

    def count_sessions(self) -> int:
        return self.deployment.command("ctl", "get", "/apps/", "--prefix", "--keys-only").count("/alive")

    def expect_voters(self, names: list[str]) -> None:
        """Waits until these vote, and all four servers have a new key and those of the earlier steps."""
        command = self.deployment.command

        def voters() -> list[str]:
            members = json.loads(command("ctl", "member", "list", "-wjson", at=names[0]))["members"]
            return sorted(member.get("name", "") for member in members if not member.get("isLearner"))

        def has_marks(name: str) -> bool:
            return command("ctl", "get", "/marks/", "--prefix", "--keys-only", at=name).count("/marks/") == self.marks

        wait("all are ready", lambda: all(map(self.deployment.is_ready, HOSTS)))
        wait(f"the voters are {names}", lambda: voters() == names)
        self.marks += 1
        command("ctl", "put", f"/marks/{self.marks}", "", at=names[0])
        wait("all have the data", lambda: all(map(has_marks, HOSTS)))
