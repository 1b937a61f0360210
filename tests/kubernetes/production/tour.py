"""Every command and console screen, on the keys of age.py. test_tour.py fails if one is missing."""

import base64
import bisect
import contextlib
import http.client
import json
import shutil
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from tests.common.processes import Process
from tests.kubernetes.production.age import AGES, HOUR, Note
from tests.kubernetes.production.deployment import HOSTS, PASSWORD, Deployment

LEASE = 7
# The suite repeats these under load.
READS = [
    "log --limit=50",
    "status",
    "top --once",
    "slow --since=1h",
    "clients",
    "locks",
    "settings",
    "ls /past/ --long",
    "du",
    "du --largest",
    "find 7 /past/",
    "get /past/ --prefix",
    "history /past/0 --values",
    "tenant list",
    "member list",
    "endpoint status",
    "endpoint health",
    "alarm list",
    "lease list",
]
# Each runs with each of the ages.
DATED = [
    "get /past/ --prefix --at={time} -wjson",
    "export /past/ --at={time}",
    "diff /past/ --from={time} --values",
    "log /past/ --since={time} --limit=50",
    "log /past/ --until={time} --limit=50",
    "undo /past/ --to={time} --dry-run",
]
# In this order they can be repeated. The directory `tour` is for their files.
OTHERS = [
    "put /tour/key value",
    "del /tour/ --prefix",
    "import tour/keys.json --yes",
    "undo /tour/ --to={time} --yes",
    "watch /past/0 --rev=1",
    "tenant set past --prefix=/past/ --quota=1MiB",
    "tenant export past tour/tenant.db",
    "tenant remove past",
    "check cluster",
    "endpoint hashkv",
    "snapshot save tour/snapshot.db",
    "ctl defrag",
    "backup now",
]
# These read what the members have written, without a connection.
OFFLINE = [
    "backup list {backups}",
    "backup get /past/0 {backups}",
    "backup save tour/backup.db {backups}",
    "backup verify {backups}",
    "backup prune {backups} --keep=1 --dry-run",
    "restore {backups} --data-dir=tour/from-backup",
    "snapshot status tour/snapshot.db",
    "hashkv tour/snapshot.db",
    "snapshot restore tour/snapshot.db --data-dir=tour/from-snapshot",
    "defrag --data-dir=tour/from-snapshot",
]
LEFT_OUT = {
    "they use no cluster": [
        *(f"cert {verb}" for verb in ("client", "list", "peer", "revoke", "server")),
        *("completion", "dev", "init", "man", "version"),
    ],
    "they are for etcd": ["migrate", "migrate clean", "migrate cluster", "migrate export", "migrate finish"],
    "the cluster needs its backups": ["backup delete", "backup retire"],
    "it needs machines with SSH": ["apply"],
    "it is a load of its own": ["check linearizability"],
    "runbooks.py runs it": ["replica promote"],
}

Request = tuple[str, Mapping[str, object]]
FOLDER, KEY, LOCK = (base64.b64encode(key).decode() for key in (b"/past/", b"/past/0", b"/lock/%x" % LEASE))
# The requests that the console sends for every screen, and those of all views of each.
FRAME: list[Request] = [("session", {}), ("maintenance/status", {}), ("inspect/permissions", {})]
SCREENS: dict[str, list[Request]] = {
    "cluster": [("inspect/members", {}), ("inspect/curves", {}), ("cluster/member/list", {})],
    "tenants": [("inspect/members", {})],
    "keys": [
        ("inspect/browse", {"prefix": FOLDER, "limit": 100}),
        ("inspect/browse", {"text": KEY, "limit": 100}),
        ("inspect/usage", {"limit": 100, "guess_folders": True}),
        ("inspect/largest", {"limit": 100}),
        ("inspect/overview", {}),
    ],
    "key": [
        ("kv/range", {"key": KEY, "keys_only": True, "serializable": True}),
        ("inspect/history", {"key": KEY, "limit": 50}),
        ("inspect/history", {"key": KEY, "limit": 2, "with_values": True}),
        ("inspect/render", {"key": KEY}),
    ],
    "log": [("inspect/log", {"limit": 50})],
    "top": [("inspect/top", {"by": "PREFIX", "limit": 100, "whole_cluster": True})],
    "slow": [("inspect/slow", {"seconds": 3600, "whole_cluster": True})],
    "clients": [("inspect/clients", {"whole_cluster": True})],
    "leases": [("lease/leases", {}), ("lease/timetolive", {"ID": LEASE})],
    "lease": [("lease/timetolive", {"ID": LEASE, "keys": True})],
    "locks": [("inspect/locks", {"limit": 100})],
    "settings": [("inspect/settings", {"whole_cluster": True})],
    "users": [
        ("auth/status", {}),
        ("auth/user/list", {}),
        ("auth/role/list", {}),
        ("auth/user/get", {"name": "root"}),
        ("auth/role/get", {"role": "apps"}),
    ],
}

Steps = dict[str, Callable[[], object]]


class Tour:
    """Its steps go to m1 as root, and raise an error if they fail."""

    def __init__(self, deployment: Deployment, notes: list[Note], is_aged: bool) -> None:
        """A young cluster does not know the times of the notes, so its commands get their revisions."""
        self.deployment, self.notes, self.is_aged = deployment, notes, is_aged
        self.sign_in()
        self.post([("lease/grant", {"ID": LEASE, "TTL": 24 * HOUR}), ("kv/put", {"key": LOCK, "lease": LEASE})], "/v3/")

    def reads(self) -> Steps:
        steps: Steps = {f"cairn {line}": partial(self.run, line) for line in READS}
        steps["console: sign in"] = self.sign_in
        return steps | {f"console: {screen}": partial(self.show, screen) for screen in SCREENS}

    def everything(self) -> Steps:
        """The steps of one round. They need the whole history."""
        files = self.deployment.folder / "tour"
        shutil.rmtree(files, ignore_errors=True)
        files.mkdir()
        (files / "keys.json").write_text('{"keys": [{"key": "/tour/key", "value": "imported"}]}')
        steps = self.reads()
        for name, age in AGES.items():
            steps |= {f"cairn {line} ({name} ago)": partial(self.run, line, age) for line in DATED}
        return steps | {f"cairn {line}": partial(self.run, line) for line in OTHERS + OFFLINE}

    def revision_before(self, second: int) -> int:
        return self.notes[bisect.bisect_left(self.notes, (second,)) - 1].revision

    def run(self, line: str, age: int = HOUR) -> None:
        # No thinned note ends in the middle of a minute.
        second = (self.notes[-1].time - age) // 60 * 60 + 30
        revision = self.revision_before(second)
        when = time.strftime("%FT%TZ", time.gmtime(second)) if self.is_aged else revision
        words = [word.format(time=when, backups=f"file://{self.deployment.backups}") for word in line.split()]
        if line in OFFLINE:
            self.deployment.cairn(*words)
        elif words[0] == "watch":
            self.watch(words)
        elif words[0] == "check":
            self.check(words)
        elif line == DATED[0]:
            found = max(pair["mod_revision"] for pair in json.loads(self.deployment.command(*words))["kvs"])
            # Old times get coarser, but never later.
            if not self.revision_before(second - min(HOUR, age // 100)) <= found <= revision:
                raise RuntimeError(f"it reads revision {found} instead of {revision}")
        elif "--until={time}" in line:
            # The end of a listing is never earlier.
            newest = json.loads(self.deployment.command(*words, "--write-out=json").splitlines()[0])
            if int(newest["revision"]) < revision:
                raise RuntimeError(f"it ends at revision {newest['revision']} instead of {revision}")
        else:
            self.deployment.command(*words)

    def check(self, words: list[str]) -> None:
        """The command also judges how fast the machine is, so only its comparison of the data counts."""
        try:
            self.deployment.command(*words)
        except RuntimeError as error:
            if "3 members have the same data" not in str(error):
                raise

    def watch(self, words: list[str]) -> None:
        """Ends the command after its first event."""
        log = self.deployment.folder / "tour/events"
        command = [str(self.deployment.binary), *words, *self.deployment.login("m1")]
        process = Process(command, log, lambda: "PUT" in log.read_text(), cwd=self.deployment.folder)
        process.wait_until_ready()
        process.kill()

    def sign_in(self) -> None:
        self.headers = {"Cairn-Console": "1", "Grpc-Metadata-Cairn-Kept-History": "1"}
        response = self.post([("auth/authenticate", {"name": "root", "password": PASSWORD})])
        self.headers["Grpc-Metadata-Token"] = response["token"]

    def show(self, screen: str) -> None:
        self.post(FRAME + SCREENS[screen])

    def post(self, requests: list[Request], below: str = "/console/api/") -> Any:
        """Uses one connection and the timeout of the console. Returns the last response."""
        connection = http.client.HTTPSConnection(HOSTS["m1"], 2379, timeout=15, context=self.deployment.tls)
        with contextlib.closing(connection):
            for path, request in requests:
                connection.request("POST", below + path, json.dumps(request), self.headers)
                response = connection.getresponse()
                body = response.read().decode()
                if response.status != http.HTTPStatus.OK:
                    raise RuntimeError(f"{path}: {body}")
        return json.loads(body)
