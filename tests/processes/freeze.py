"""Writes the stored data of a release to crates/cairn/tests/stored/VERSION.tar.zst, which every later release must open.

  scripts/dev/freeze "$(scripts/install/release)"

The binary writes data directories, backups and exports. It then opens them as cases.txt beside the archives describes, and its
responses go into the archive as report.json. All URLs are Unix sockets in the working directory, so the data names no port.
When a release gains a format, make it write that here, and add a case. The script needs GNU tar and zstd, and about two minutes.
"""

import argparse
import base64
import contextlib
import functools
import http
import json
import pathlib
import random
import re
import shutil
import string
import subprocess
import tempfile
import time
from collections.abc import Mapping
from typing import Any

from tests.common.members import Cluster, Member, local_url, request
from tests.common.suite import HUNG, ROOT, eventually, output, until

Json = dict[str, Any]
STORED = ROOT / "crates/cairn/tests/stored"
# stored.rs has the same.
ENVIRONMENT = {
    "ETCD_CLUSTER_SECRET": "the-secret-of-this-cluster",
    "ETCD_KEEP_HISTORY": "10h",
    "ETCD_BCRYPT_COST": "4",
}
PASSWORD = "password"
NEW = "--name=new --initial-cluster=new=unix://new.peer --initial-advertise-peer-urls=unix://new.peer"
# The name of each tenant, which is also that of its user and its prefix, and a number for its leases.
TENANTS = {"early": 1, "late": 2}
# The number of increments after which a manifest continues in segments.
SEALED = 24
# The first bytes of a dictionary of zstd.
DICTIONARY = bytes.fromhex("37a430ec")


def encoded(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def prefix(name: str) -> Json:
    return {"key": encoded(f"/{name}/"), "range_end": encoded(f"/{name}0")}


class Release(Cluster):
    """A binary, which runs in the working directory."""

    def __init__(self, binary: pathlib.Path, logs: pathlib.Path) -> None:
        super().__init__(logs, binary, cwd=pathlib.Path(), environment=ENVIRONMENT)
        (self.version,) = re.findall(r"Cairn Version: (\S+)", output(binary, "--version"))

    def is_at_least(self, version: str) -> bool:
        return list(map(int, self.version.split("."))) >= list(map(int, version.split(".")))

    def tool(self, line: str) -> str:
        return self.run(self.binary, *line.split())

    def wait_for_words(self, words: str, line: str) -> None:
        """Repeats a command until it prints these words. It may fail."""

        def prints() -> bool:
            done = subprocess.run(
                [self.binary, *line.split()], capture_output=True, text=True, timeout=HUNG, check=False
            )
            return words in done.stdout + done.stderr

        until(f"`{line}` prints {words!r}", prints)


class Server(Member):
    """It is launched at once, on sockets in the working directory."""

    def __init__(self, release: Release, name: str, directory: str, *flags: str) -> None:
        super().__init__(release, name, f"unix://{name}.client", f"unix://{name}.peer")
        self.release, self.data = release, pathlib.Path(directory)
        self.launch(*flags)

    def exchange(self, path: str, fields: Json, user: str = "") -> tuple[int, Json]:
        """The status and the body of a response. Reads may use the kept history."""
        headers = {"Grpc-Metadata-Cairn-Kept-History": "true"}
        if user:
            headers["Authorization"] = self.call("auth/authenticate", name=user, password=PASSWORD)["token"]
        status, text = request("POST", self.client, f"/v3/{path}", fields, headers)
        return status, json.loads(text)

    def call(self, path: str, login: str = "", /, **request: object) -> Json:
        status, response = self.exchange(path, request, login)
        if status != http.HTTPStatus.OK:
            raise RuntimeError(f"{self.name}: {path}: {response}")
        return response

    def put(self, key: str, value: str | bytes, login: str = "", lease: int = 0) -> int:
        response = self.call("kv/put", login, key=encoded(key), value=encoded(value), lease=lease)
        return int(response["header"]["revision"])

    def run(self, line: str) -> str:
        return eventually(lambda: self.cairn(*line.split()))

    def wait_for_log(self, words: str) -> None:
        until(f"{self.name} logs {words!r}", lambda: words in self.output())

    def leads(self, login: str = "") -> bool:
        status = self.call("maintenance/status", login)
        return bool(status.get("leader") == status["header"]["member_id"])


def fill(server: Server, tenant: str) -> int:
    """Writes a tenant with its user, roles, leases and keys, and compacts. Returns a revision that has only one state."""
    name, lease, chance = f"/{tenant}/", 10 * TENANTS[tenant], random.Random(tenant)
    server.call("auth/user/add", name=tenant, password=PASSWORD)
    rate = "--write-rate=5MiB" if server.release.is_at_least("0.3.0") else ""
    server.run(f"tenant set {tenant} --prefix={name} --quota={lease}MiB --user={tenant} {rate}")
    server.call("auth/role/add", name=f"reader-{tenant}")
    server.call("auth/role/grant", name=f"reader-{tenant}", perm={**prefix("shared"), "permType": "READ"})
    server.call("auth/user/grant", user=tenant, role=f"reader-{tenant}")
    server.call("auth/user/add", name="deleted", options={"no_password": True})
    server.call("auth/user/delete", name="deleted")
    for number in (lease, lease + 1):
        server.call("lease/grant", ID=number, TTL=100_000 + number)
        server.put(f"{name}leased-{number}", "v", lease=number)
    server.call("lease/revoke", ID=lease + 1)
    server.put(f"{name}empty", "")
    server.put(f"{name}binary\0\xff", chance.randbytes(40))
    server.put(f"/shared/{tenant}", "v")
    # Values of 512 bytes or more are stored apart from their rows.
    revisions = [server.put(f"{name}key-{turn % 3}", f"{tenant} {turn};" * 20 * turn) for turn in range(1, 9)]
    changes = [{"request_delete_range": {"key": encoded(f"{name}key-0")}}]
    changes += [{"request_put": {"key": encoded(f"{name}txn"), "value": encoded("v")}}]
    server.call("kv/txn", compare=[{"key": encoded(f"{name}txn"), "target": "VERSION", "version": 0}], success=changes)
    server.call("kv/compaction", revision=revisions[2])
    return revisions[5]


def enable_authentication(server: Server) -> None:
    server.call("auth/user/add", name="root", password=PASSWORD)
    server.call("auth/role/add", name="root")
    server.call("auth/user/grant", user="root", role="root")
    server.call("auth/enable")
    # A tenant's compaction applies only to its user.
    server.call("kv/compaction", "late", revision=server.put("/late/by-the-tenant", "v", "late") - 1)


def wait_for_backup(release: Release, key: str, options: str) -> None:
    until(f"{key} is in the backups", lambda: key in release.tool(f"backup get {key} {options}"))


def write_lone_member(release: Release) -> dict[str, str]:
    """Writes a member with its replica, its backups and its exports. Returns the variables of the cases."""
    url = f"file://{pathlib.Path.cwd()}/backups"
    pathlib.Path("backups").mkdir()
    flags = ["--compression=zstd"] if release.is_at_least("0.3.0") else []
    member = Server(release, "a", "member", f"--backup-url={url}", *flags)
    member.wait_until_ready()
    until("history is kept", lambda: member.call("inspect/overview")["history"].get("seconds"))
    fill(member, "early")
    # A dictionary is trained on 2 MiB, of at most 32 KiB per value.
    text = "".join(random.Random(0).choices("abcdefgh", k=512))
    for number in range(68):
        member.put(f"/bulk/{number}", f"{number}{text * 64}")
    replica = Server(release, "r", "replica", "--replica-of=unix://a.peer")
    replica.wait_until_ready()
    member.run("backup now")
    revision = fill(member, "late")
    # A time selects the state at the start of its second, so no write may be near it.
    time.sleep(2)
    moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    time.sleep(2)
    if release.is_at_least("0.3.0"):
        pathlib.Path("export.json").write_text(member.run("export /late/"))
    member.run("tenant export early tenant.db")
    replica.call("kv/range", key=encoded("any"))
    replica.stop()
    enable_authentication(member)
    member.put("/shared/last", "v", "root")
    member.run(f"ctl snapshot save snapshot.db --user=root:{PASSWORD}")
    wait_for_backup(release, "/shared/last", url)
    member.stop()
    if flags and DICTIONARY not in pathlib.Path("member/member/cairn.redb").read_bytes():
        raise RuntimeError("the member has trained no dictionary")

    release.tool("migrate export --data-dir=member --to=for-etcd")
    release.tool(f"restore {url} --data-dir=restored {NEW}")
    output("cp", "-a", "member", "killed")
    killed = Server(release, "a", "killed", *flags)
    killed.wait_until_ready()
    killed.put("/shared/before-the-kill", text * 2, "root")
    killed.kill()
    return {"REVISION": str(revision), "TIME": moment, "NEW": NEW}


def write_cluster(release: Release) -> None:
    """Writes three members and their encrypted backups, up to a crash."""
    folder, names = pathlib.Path("encrypted").resolve(), ["m1", "m2", "m3"]
    folder.mkdir()
    pathlib.Path("key").write_text("k" * 32)
    flags = [f"--backup-url=file://{folder}", "--backup-key-file=key", "--backup-compression=zstd"]
    flags += ["--backup-retention=newest=9,all=30d", "--backup-schedule=0 0 29 2 *"]
    flags += ["--initial-cluster=" + ",".join(f"{name}=unix://{name}.peer" for name in names)]
    members = [Server(release, name, name, *flags) for name in names]

    def write(key: str, login: str = "") -> Server:
        """Returns the leader."""
        eventually(lambda: members[0].put(key, "v", login))
        until("a member leads", lambda: any(member.leads(login) for member in members))
        return next(member for member in members if member.leads(login))

    def manifests() -> list[Json]:
        return [json.loads(path.read_text()) for path in folder.glob("*/manifest/*.json")]

    def is_segment(manifest: Json) -> bool:
        """One with an increment of its own, after the one that it shares."""
        return len(manifest["log"]) > 1 and bool(manifest["log"][0]["first"] > manifest["full"]["index"] + 1)

    for member in members:
        member.wait_until_ready()
    until("history is kept", lambda: members[0].call("inspect/overview")["history"].get("seconds"))
    fill(members[0], "early")
    members[0].run("backup now")
    fill(members[0], "late")
    has_segments = release.is_at_least("0.5.0")
    # A leader writes an increment when it stops, and otherwise only every 20 seconds.
    for turn in range(4 * SEALED if has_segments else 0):
        if any(len(manifest["log"]) >= SEALED for manifest in eventually(manifests)):
            break
        write(f"/shared/turn-{turn % 2}").restart()
    write("/shared/restarted")
    enable_authentication(members[0])
    for turn in range(4):
        leader = write(f"/shared/round-{turn}", "root")
        wait_for_backup(release, f"/shared/round-{turn}", f"file://{folder} --key-file=key")
        if any(map(is_segment, eventually(manifests))) == has_segments:
            break
    else:
        raise RuntimeError("no manifest is a segment")

    stopping, other = (member for member in members if member is not leader)
    stopping.put("/shared/tail", "v", "root")
    leader.kill()
    other.kill()
    stopping.stop()
    if release.is_at_least("0.7.0") and not list(folder.glob("*/published/tail-*")):
        raise RuntimeError("the stopping member has written no tail")


def write_recoveries(release: Release) -> None:
    """Writes the state files of a conversion, a forced start, a failover and a removal, and that of an outvoted member."""
    output("cp", "-a", "for-etcd", "converted")
    converted = Server(release, "a", "converted")
    converted.wait_until_ready()
    converted.stop()

    # Only damage that passes all checksums makes a member write this marker, which is an empty file.
    output("cp", "-a", "m2", "outvoted")
    pathlib.Path("outvoted/member/outvoted").touch()

    # A forced start at another peer port only serves a copy, and leaves the revision to the next start.
    output("cp", "-a", "m1", "forced")
    listening = [f"--listen-peer-urls={local_url()}", "--listen-client-urls=unix://m1.client"]
    line = ["--name=m1", "--data-dir=forced", "--advertise-client-urls=unix://m1.client", "--force-new-cluster"]
    forced = release.start("forced", release.binary, *line, *listening)
    forced.wait_until_ready()
    forced.stop()

    old = Server(release, "old", "before-failover")
    old.wait_until_ready()
    until("history is kept", lambda: old.call("inspect/overview")["history"].get("seconds"))
    fill(old, "early")
    standby = Server(release, "standby", "after-failover", "--replica-of=unix://old.peer")
    standby.wait_until_ready()
    until("the standby has reported", pathlib.Path("before-failover/member/standbys").exists)
    standby.call("kv/range", key=encoded("any"))
    old.stop()
    standby.cairn("replica", "promote", "--failover")
    eventually(lambda: standby.put("/shared/after-the-failover", "v"))
    old.start()
    release.wait_for_words("has replaced this cluster", f"status --endpoints={old.client}")
    old.stop()
    standby.stop()

    flags = ["--initial-cluster=j1=unix://j1.peer,j2=unix://j2.peer", "--rejoin-token=first"]
    staying, removed = (Server(release, name, name, *flags) for name in ("j1", "j2"))
    staying.wait_until_ready()
    removed.wait_until_ready()
    until("history is kept", lambda: staying.call("inspect/overview")["history"].get("seconds"))
    fill(staying, "early")
    staying.run("member remove j2")
    until("the removed member exits", lambda: not removed.runs())
    eventually(lambda: staying.put("/shared/after-the-removal", "v"))
    staying.stop()

    for name in ("allow-takeover", "named-by-restore", "raise-revision", "rejoin-token", "removed", "second-name"):
        if not list(pathlib.Path().glob(f"*/member/{name}")):
            raise RuntimeError(f"no directory has the file {name}")


def at(value: object, pointer: str) -> object:
    """The value at a JSON pointer, or None."""
    for name in pointer.split("/")[1:]:
        if isinstance(value, list):
            value = {str(index): item for index, item in enumerate(value)}
        value = value.get(name) if isinstance(value, dict) else None
    return value


def report(server: Server, extent: str) -> list[Json]:
    """Requests, each with the fields of its response that follow from the stored data.

    nothing  only waits until the server responds
    values   keys and values, without revisions
    local    what a replica serves without its source
    state    also leases, members, users and roles
    times    also when the versions of keys were written
    """
    exchanges: list[Json] = []
    has_logins = extent != "local" and server.exchange("kv/range", {"key": encoded("any")})[0] != http.HTTPStatus.OK
    root = "root" if has_logins else ""

    def ask(path: str, request: Json, pointers: str, user: str = root) -> Json:
        status, response = server.exchange(path, request, user)
        if status >= http.HTTPStatus.INTERNAL_SERVER_ERROR:
            raise RuntimeError(f"{server.name}: {path}: {response}")
        fields = {pointer: at(response, pointer) for pointer in ["/code", *pointers.split()]}
        exchanges.append({"path": path, "request": request, "user": user, "fields": fields})
        return response

    every = {"key": encoded("\0"), "range_end": encoded("\0"), "serializable": extent == "local"}
    if extent in ("nothing", "values"):
        count = len(server.call("kv/range", **every).get("kvs", []))
        ask("kv/range", every, "/count " + " ".join(f"/kvs/{one}/key /kvs/{one}/value" for one in range(count)))
        return exchanges

    pointers = "/header/revision /header/cluster_id /header/member_id /kvs"
    newest = int(ask("kv/range", {**every, "keys_only": True}, pointers)["header"]["revision"])
    tenant = ["name", "prefix", "quota", "user", "keys", "bytes", "floor", "write_rate"]
    pointers = " ".join(f"/tenants/{one}/{field}" for one in range(len(TENANTS) + 1) for field in tenant)
    overview = ask("inspect/overview", {}, f"/keys /leases /alarms /history/seconds /history/floor {pointers}")
    if not overview["history"].get("seconds"):
        raise RuntimeError(f"{server.name} keeps no history yet")
    # The hash also covers the long values of /bulk/.
    ask("maintenance/hashkv", {}, "/hash /compact_revision")
    small = {**every, "key": encoded("/c")}
    for revision in sorted({2, 8, *range(newest, max(newest - 40, 0), -8)}):
        ask("kv/range", {**small, "revision": revision}, "/kvs")
    ask("kv/range", {**every, "key": encoded("/bulk/67"), "range_end": ""}, "/kvs")
    if extent == "local":
        return exchanges

    ask("cluster/member/list", {}, "/members")
    ask("auth/status", {}, "/enabled /authRevision")
    for user in ask("auth/user/list", {}, "/users").get("users", []):
        ask("auth/user/get", {"name": user}, "/roles")
    for role in ask("auth/role/list", {}, "/roles").get("roles", []):
        ask("auth/role/get", {"role": role}, "/perm")
    for name, number in TENANTS.items():
        for lease in (10 * number, 10 * number + 1):
            ask("lease/timetolive", {"ID": lease, "keys": True}, "/grantedTTL /keys")
        for folder in [*TENANTS, "shared"] if has_logins else []:
            ask("kv/range", prefix(folder), "/count", name)
        if extent == "times":
            times = " ".join(f"/versions/{one}/revision /versions/{one}/time" for one in range(3))
            ask("inspect/history", {"key": encoded(f"/{name}/key-1")}, times)
    return exchanges


def run_cases(release: Release, variables: Mapping[str, str]) -> dict[str, list[list[Json]]]:
    """Returns the report for each line `ask` of each case."""
    text = re.sub(r"^#.*\n", "", (STORED / "cases.txt").read_text(), flags=re.MULTILINE)
    reports: dict[str, list[list[Json]]] = {}
    for case in string.Template(text).substitute(variables, FOLDER=pathlib.Path.cwd()).strip().split("\n\n"):
        (name, since), *lines = map(str.split, case.splitlines())
        if not release.is_at_least(since):
            continue
        print(name, flush=True)
        servers: dict[str, Server] = {}
        reports[name] = []
        for verb, *words in lines:
            if verb == "cairn":
                release.tool(" ".join(words))
            elif verb == "prints":
                release.wait_for_words(words[0].replace("_", " "), " ".join(words[1:]))
            elif verb == "logs":
                servers[words[0]].wait_for_log(words[1].replace("_", " "))
            elif verb == "serve":
                servers[words[0]] = Server(release, *words)
            else:
                reports[name].append(eventually(functools.partial(report, servers[words[0]], words[1])))
        release.close()
    return reports


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=pathlib.Path)
    binary = parser.parse_args().binary.resolve()
    top = pathlib.Path(tempfile.mkdtemp())
    print(f"{top} has the data and the server logs, and stays after a failure", flush=True)
    release, written, sparse, archive = Release(binary, top), top / "written", top / "sparse", top / "stored.tar"
    written.mkdir()
    with contextlib.chdir(written), release:
        variables = write_lone_member(release)
        write_cluster(release)
        if release.is_at_least("0.8.0"):
            write_recoveries(release)
    for path in list(written.rglob("*")):
        if path.is_socket():
            path.unlink()
        elif path.is_file() and bytes(top) in path.read_bytes():
            raise RuntimeError(f"{path} names its folder")
    # Most of a WAL segment is preallocated zeros, which tar leaves out only if they are holes.
    output("cp", "-a", "--sparse=always", written, sparse)
    tar = ["tar", f"--file={archive}", f"--directory={sparse}", "--format=gnu", "--sparse", "--sort=name"]
    tar += ["--owner=0", "--group=0", "--numeric-owner"]
    output(*tar, "--create", ".")
    with contextlib.chdir(written), release:
        cases = run_cases(release, variables)
    (sparse / "report.json").write_text(json.dumps({"variables": variables, "cases": cases}))
    output(*tar, "--append", "./report.json")
    packed = STORED / f"{release.version}.tar.zst"
    output("zstd", "-19", "--long=25", "--force", archive, "-o", packed)
    shutil.rmtree(top)
    print(f"{packed.relative_to(ROOT)} has {packed.stat().st_size} bytes")
