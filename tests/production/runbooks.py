"""The procedures of the manual that restart or replace servers, one after the other on the same cluster.

They run after the load, since requests may fail during them. The sessions of the Go clients go on.
"""

import contextlib
import http.client
import json
import shutil
import time
from collections.abc import Callable

from deployment import HOSTS, MEMBERS, Deployment
from traffic import GoClients

# The seconds after which a step counts as hung, and the TTL of the sessions in applications.go.
HUNG = 600
SESSION = 30


def wait(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + HUNG
    while time.monotonic() < deadline:
        with contextlib.suppress(RuntimeError, OSError, http.client.HTTPException):
            if is_done():
                return
        time.sleep(0.5)
    raise RuntimeError(f"not after {HUNG} s: {what}")


class Runbooks:
    def __init__(self, deployment: Deployment, settings: dict[str, str], clients: GoClients) -> None:
        self.deployment, self.settings, self.clients = deployment, settings, clients
        self.sessions = self.count_sessions()
        self.marks = 0

    def all(self) -> list[Callable[[], None]]:
        planned = [self.restart_each_member, self.move, self.move_back, self.replace_a_disk, self.keep_all_sessions]
        return [*planned, self.lose_the_region, self.move_back, self.restore]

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
        self.deployment.command("replica", "promote", at="standby")
        logged = [process.log.stat().st_size for process in lost]
        for process in lost:
            process.start()

        def logs() -> list[bytes]:
            return [process.log.read_bytes()[start:] for process, start in zip(lost, logged, strict=True)]

        wait("the old members give way", lambda: all(b"was promoted while" in log for log in logs()))
        if any(b"ready to serve client requests" in log for log in logs()):
            raise RuntimeError("an old member has served")
        self.empty(MEMBERS)
        self.start(MEMBERS, {"replica-of": f"https://{HOSTS['standby']}:2380"})
        self.expect_voters(["standby"])

    def restore(self) -> None:
        self.deployment.command("backup", "now")
        self.empty(MEMBERS)
        self.deployment.cairn("restore", f"file://{self.deployment.backups}", f"--data-dir={self.deployment.data}/m1")
        self.start(MEMBERS)
        self.empty(["standby"])
        self.start(["standby"])
        self.expect_voters(MEMBERS)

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
