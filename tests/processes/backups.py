"""Writes backups to object store emulators and to a folder, injects faults, and restores from each.

  scripts/test/system exec backups --binary target/debug/cairn --stores "$(scripts/install/stores)" [NAME ...]

Each test has its own member. moto, s3rver and versitygw run behind a proxy that fails, delays, truncates responses and refuses
deletes; that takes a minute and a half. SeaweedFS and Azurite check signatures. gs:// is tested against moto, which implements
the XML API that Google Cloud Storage shares with S3. Everything runs in a network namespace with only a loopback interface, and
with fixed credentials. Needs Linux and root.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import email.utils
import functools
import hashlib
import hmac
import http.client
import http.server
import itertools
import json
import os
import pathlib
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any

from tests.common.members import Cluster, Member, request
from tests.common.processes import Processes
from tests.common.suite import ROOT, THIS_COMMAND, finish, free_port, output, skip, until

# s3rver knows no others.
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "S3RVER", "AWS_SECRET_ACCESS_KEY": "S3RVER"}
BUCKET = "backups"
MIB = 1 << 20
PATIENCE = 100
EACH_SECOND = "* * * * * *"
# A name that only the test's proxy knows.
STORE = "store.test"
INSIDE = "CAIRN_TEST_BACKUPS_INSIDE"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/debug/cairn")
    parser.add_argument("--stores", type=pathlib.Path, help="the folder that scripts/install/stores prints")
    parser.add_argument("names", nargs="*", help="run only these tests")
    options = parser.parse_args()
    if INSIDE not in os.environ:
        if sys.platform != "linux" or os.geteuid() != 0:
            skip("network namespaces need Linux and root")
            finish()
        within = ["unshare", "--net", "--mount", *THIS_COMMAND]
        os.execvpe("unshare", within, environment() | {INSIDE: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    links = subprocess.run(["ip", "-oneline", "link"], capture_output=True, text=True, check=True).stdout
    if any(": lo:" not in link for link in links.splitlines()):
        raise SystemExit(f"this namespace has a way out:\n{links}")

    # Each test, and the program that it needs.
    known: dict[str, tuple[Callable[[pathlib.Path, pathlib.Path, pathlib.Path], str], str | None]] = {
        **{name: (through_proxy, name) for name in SERVERS},
        "seaweedfs": (seaweedfs, "weed"),
        "object-lock": (object_lock, "versitygw"),
        "azure": (azure, "azurite-blob"),
        "google": (google, "moto_server"),
        "company-network": (company_network, "moto_server"),
        "full-disk": (lambda binary, _, folder: full_disk(binary, folder), None),
    }
    if unknown := set(options.names) - set(known):
        parser.error(f"no such test: {', '.join(unknown)}; there are {', '.join(known)}")
    with (
        tempfile.TemporaryDirectory(prefix="cairn-backups-") as folder,
        concurrent.futures.ThreadPoolExecutor(len(known)) as pool,
    ):
        tests = {}
        # versitygw takes minutes to build, so it is tested only where it is installed or named.
        has_versitygw = options.stores and (options.stores / "versitygw").exists()
        for name in options.names or [name for name in known if known[name][1] != "versitygw" or has_versitygw]:
            function, program = known[name]
            if program and not (options.stores and (options.stores / program).exists()):
                skip(f"{name}: scripts/install/stores has not installed {program}")
                continue
            (own := pathlib.Path(folder) / name).mkdir()
            server = options.stores / program if program else pathlib.Path()
            tests[name] = pool.submit(function, options.binary, server, own)
        for name, test in tests.items():
            if error := test.exception():
                traceback.print_exception(error)
                print(f"backups: {name}: FAILED", flush=True)
            else:
                print(f"backups: {name}: {test.result()}", flush=True)
    finish(any(test.exception() for test in tests.values()))


class Writer(Member):
    """A lone member that writes backups, and the commands on them."""

    def __init__(self, cluster: Cluster, url: str) -> None:
        super().__init__(cluster)
        self.url, self.is_ready = url, self.is_healthy

    def put(self, key: str, value: str) -> int:
        """Returns the revision."""
        return int(json.loads(self.cairn("ctl", "put", key, "--write-out=json", stdin=value))["header"]["revision"])

    def put_large(self, count: int) -> int:
        """So many MiB, of which ten make an increment."""
        return max(self.put(f"large{number}", os.urandom(MIB // 2).hex()) for number in range(count))

    def refusal(self, **changed: str) -> str:
        """The error of `backup list` with other variables."""
        try:
            self.backup("list", **changed)
        except RuntimeError as error:
            return str(error)
        raise AssertionError(f"the backups can be listed with {changed}")

    def backup(self, *words: str, **changed: str) -> str:
        """Runs a command on the backups."""
        line = [self.cluster.binary, "backup", *words, f"--backup-url={self.url}"]
        variables = {**(self.environment or {}), **changed}
        done = subprocess.run(line, capture_output=True, text=True, check=False, env=variables)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(words)}: {done.stderr}")
        return done.stdout

    def listed(self) -> list[dict[str, Any]]:
        clusters = json.loads(self.backup("list", "--write-out=json"))
        return [backup for cluster in clusters for backup in cluster["backups"]]

    def newest(self) -> int:
        """The newest revision that can be restored."""
        return max(
            (part["revision"] for backup in self.listed() for part in [backup["full"], *backup["log"]]), default=0
        )

    def wait_for_backup_of(self, revision: int) -> None:
        until(f"a backup of revision {revision}", lambda: self.newest() >= revision)

    def check(self, revision: int, expected: int) -> None:
        """Restores a revision, and compares its hash."""
        file = self.cluster.folder / f"{revision}.db"
        file.unlink(missing_ok=True)
        self.backup("save", str(file), f"--at={revision}")
        found = json.loads(output(self.cluster.binary, "hashkv", file, "--write-out=json"))
        assert (found["hashRevision"], found["hash"]) == (revision, expected), found


@contextlib.contextmanager
def writing(
    binary: pathlib.Path, folder: pathlib.Path, url: str, variables: dict[str, str] = CREDENTIALS, schedule: str = "1m"
) -> Iterator[Writer]:
    with Cluster(folder, binary, environment=environment() | variables) as cluster:
        cluster.client_flags = ["--command-timeout=1m"]
        yield Writer(cluster, url).serve(f"--backup-url={url}", f"--backup-schedule={schedule}")


class Proxy(http.server.ThreadingHTTPServer):
    """Stands before a store, and does to requests what its mode says."""

    daemon_threads = True

    def __init__(self, store: int, handler: Callable[..., "Passing"] | None = None) -> None:
        super().__init__(("127.0.0.1", 0), handler or Passing)
        self.store, self.mode = store, "pass"
        # Appended to each list request. Only for a store that does not check signatures.
        self.paging = ""
        self.pages = 0
        self.count = itertools.count()
        self.parts: list[str] = []
        # In the mode "hold", the parts of an upload wait for this.
        self.released = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request: object, client_address: object) -> None:
        """Connections break here all the time: members are killed, and stores end."""


class Passing(http.server.BaseHTTPRequestHandler):
    """One connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def pass_on(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        proxy = self.server
        mode, number = proxy.mode, next(proxy.count)
        if self.command == "PUT" and "partNumber=" in self.path:
            proxy.parts.append(self.path)
            if mode == "hold":
                proxy.released.wait(PATIENCE)
        if mode == "away" or mode == "errors" and number % 3 == 0:
            return self.answer(503, {}, b"<Error><Code>SlowDown</Code></Error>")
        if mode == "read-only" and self.command not in ("GET", "HEAD"):
            return self.answer(403, {}, b"<Error><Code>AccessDenied</Code></Error>")
        if mode == "keep" and (self.command == "DELETE" or self.path.endswith("?delete")):
            return self.answer(403, {}, b"<Error><Code>AccessDenied</Code></Error>")
        if mode == "slow":
            time.sleep(1)
        connection = http.client.HTTPConnection("127.0.0.1", proxy.store, timeout=60)
        proxy.pages += "continuation-token=" in self.path
        path = self.path + (proxy.paging if "list-type=" in self.path else "")
        connection.putrequest(self.command, path, skip_host=True, skip_accept_encoding=True)
        for name, value in self.headers.items():
            connection.putheader(name, value)
        connection.endheaders(body)
        answer = connection.getresponse()
        whole = answer.read()
        headers = {name.lower(): value for name, value in answer.getheaders()}
        connection.close()
        is_cut = mode == "half" and number % 2 == 0 and len(whole) > 1
        self.answer(answer.status, headers, whole, len(whole) // 2 if is_cut else None)

    def answer(self, status: int, headers: dict[str, str], body: bytes, cut: int | None = None) -> None:
        length = headers.get("content-length", "0") if self.command == "HEAD" else str(len(body))
        self.send_response_only(status)
        for name, value in headers.items():
            if name not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("content-length", length)
        self.end_headers()
        self.wfile.write(body[:cut])
        self.close_connection = cut is not None

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = pass_on


# How each server is started on a port and a folder.
SERVERS: dict[str, Callable[[int, pathlib.Path], list[str]]] = {
    "moto_server": lambda port, _: ["-H", "127.0.0.1", "-p", str(port)],
    "s3rver": lambda port, folder: [
        "-a",
        "127.0.0.1",
        "-p",
        str(port),
        "-d",
        str(folder),
        "--configure-bucket",
        BUCKET,
    ],
    "versitygw": lambda port, folder: [
        *("--access", CREDENTIALS["AWS_ACCESS_KEY_ID"], "--secret", CREDENTIALS["AWS_SECRET_ACCESS_KEY"]),
        *("--port", f"127.0.0.1:{port}", "posix", str(folder)),
    ],
}


@contextlib.contextmanager
def running(folder: pathlib.Path, port: int, *command: str | pathlib.Path, **variables: str) -> Iterator[None]:
    """A store that responds at a port."""
    with Processes(folder, environment=environment() | variables) as store:
        store.start("store", *command, is_ready=lambda: http_status(port, "GET", "/")).wait_until_ready()
        yield


@contextlib.contextmanager
def s3_server(server: pathlib.Path, folder: pathlib.Path) -> Iterator[int]:
    """One of SERVERS, with the bucket. Returns its port."""
    port, data = free_port(), folder / "store"
    (data / BUCKET).mkdir(parents=True)
    with running(folder, port, server, *SERVERS[server.name](port, data), S3_IGNORE_SUBDOMAIN_BUCKETNAME="true"):
        if server.name == "moto_server":
            assert http_status(port, "PUT", f"/{BUCKET}") == 200
        yield port


def through_proxy(binary: pathlib.Path, server: pathlib.Path, folder: pathlib.Path) -> str:
    with s3_server(server, folder) as port:
        proxy = Proxy(port)
        url = f"s3://{BUCKET}/a/folder?endpoint=http://127.0.0.1:{proxy.server_port}&region=us-east-1"
        with writing(binary, folder, url) as member:
            if server.name == "moto_server":
                proxy.paging = "&max-keys=2"
            result = spoil(member, proxy)
            assert proxy.pages or not proxy.paging, "no list had a second page"
            if server.name == "versitygw":
                assert "SignatureDoesNotMatch" in member.refusal(AWS_SECRET_ACCESS_KEY="wrong")
            return result


def round_trip(member: Writer, large: int = 9) -> str:
    """Writes full backups of so many MiB (several parts by default), restores two moments, and prunes."""
    member.wait_for_backup_of(1)
    member.put("greeting", "hello")
    moments = [member.hash()]
    member.put_large(large)
    moments.append(member.hash())
    member.command.append(f"--backup-schedule={EACH_SECOND}")
    member.restart()
    until("a full backup", lambda: any(one["full"]["revision"] >= moments[1][0] for one in member.listed()))
    member.stop()
    for moment in moments:
        member.check(*moment)
    member.backup("verify")
    assert len(member.listed()) > 1
    member.backup("prune", "--keep=1")
    assert len(member.listed()) == 1
    member.check(*moments[1])
    return "written, restored and pruned"


def object_lock(binary: pathlib.Path, server: pathlib.Path, folder: pathlib.Path) -> str:
    """A versioned bucket with a default retention."""
    port = free_port()
    for name in ("store", "versions"):
        (folder / name).mkdir()
    *flags, data = SERVERS[server.name](port, folder / "store")
    rule = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    lock = f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>"
    user = "{AWS_ACCESS_KEY_ID}:{AWS_SECRET_ACCESS_KEY}".format_map(CREDENTIALS)
    put = ["curl", "-sS", "--fail-with-body", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", user]
    put += ["-Hx-amz-content-sha256: UNSIGNED-PAYLOAD"]
    with running(folder, port, server, *flags, f"--versioning-dir={folder}/versions", data):
        endpoint, md5 = f"http://127.0.0.1:{port}", base64.b64encode(hashlib.md5(lock.encode()).digest()).decode()
        for arguments in (
            ["-Hx-amz-bucket-object-lock-enabled: true", f"{endpoint}/{BUCKET}"],
            [f"-HContent-MD5: {md5}", "-d", lock, f"{endpoint}/{BUCKET}?object-lock="],
        ):
            subprocess.run(put + arguments, check=True, env=environment())
        with writing(binary, folder, f"s3://{BUCKET}/a/folder?endpoint={endpoint}") as member:
            return round_trip(member)


@contextlib.contextmanager
def seaweedfs_server(server: pathlib.Path, folder: pathlib.Path) -> Iterator[tuple[int, int]]:
    """SeaweedFS with the bucket. Returns the ports of S3 and of the filer."""
    keys = {"accessKey": CREDENTIALS["AWS_ACCESS_KEY_ID"], "secretKey": CREDENTIALS["AWS_SECRET_ACCESS_KEY"]}
    identity = {"name": "cairn", "credentials": [keys], "actions": ["Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = {
        f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
    }
    flags = ["-dir=.", "-ip=127.0.0.1", "-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=32"]
    # By default it refuses writes while less than 1% of the disk is free, however much that is.
    flags += ["-volume.minFreeSpace=100MiB"]
    flags += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]
    with running(folder, ports["s3.port"], server, "server", *flags):
        assert http_status(ports["filer.port"], "POST", f"/buckets/{BUCKET}/") < 300
        yield ports["s3.port"], ports["filer.port"]


def seaweedfs(binary: pathlib.Path, server: pathlib.Path, folder: pathlib.Path) -> str:
    with seaweedfs_server(server, folder) as (port, _):
        url = f"s3://{BUCKET}/a/folder?endpoint=http://127.0.0.1:{port}"
        with writing(binary, folder, url) as member:
            assert "SignatureDoesNotMatch" in member.refusal(AWS_SECRET_ACCESS_KEY="wrong")
            return round_trip(member)


def azure(binary: pathlib.Path, server: pathlib.Path, folder: pathlib.Path) -> str:
    port, secret = free_port(), os.urandom(32)
    key = base64.b64encode(secret).decode()
    flags = ["--blobHost=127.0.0.1", f"--blobPort={port}", "--inMemoryPersistence", "--disableTelemetry"]
    with running(folder, port, server, *flags, "--skipApiVersionCheck", AZURITE_ACCOUNTS=f"cairn:{key}"):
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items())
        signed += f"/cairn/cairn/{BUCKET}\nrestype:container"
        signature = base64.b64encode(hmac.digest(secret, signed.encode(), "sha256")).decode()
        headers["Authorization"] = f"SharedKey cairn:{signature}"
        assert http_status(port, "PUT", f"/cairn/{BUCKET}?restype=container", headers) == 201
        url = f"az://{BUCKET}/a/folder?account_name=cairn&endpoint=http://127.0.0.1:{port}/cairn"
        with writing(binary, folder, url, {"AZURE_STORAGE_ACCOUNT_KEY": key}) as member:
            assert "403" in member.refusal(AZURE_STORAGE_ACCOUNT_KEY=base64.b64encode(b"wrong").decode())
            return round_trip(member)


def google(binary: pathlib.Path, server: pathlib.Path, folder: pathlib.Path) -> str:
    # A service account signs its own token, so that no other server is involved.
    pem = subprocess.run(["openssl", "genpkey", "-algorithm", "RSA"], capture_output=True, text=True, check=True).stdout
    account = {"type": "service_account", "private_key": pem, "private_key_id": "1", "client_email": "a@example.com"}
    (folder / "account.json").write_text(json.dumps(account))
    variables = {"GOOGLE_APPLICATION_CREDENTIALS": str(folder / "account.json")}
    with s3_server(server, folder) as port:
        url = f"gs://{BUCKET}/a/folder?endpoint=http://127.0.0.1:{port}"
        with writing(binary, folder, url, variables) as member:
            return round_trip(member)


class Forwarding(Passing):
    """A forward proxy that requires a password. It sends every request to the store, and terminates TLS in its place."""

    def __init__(self, context: ssl.SSLContext, *others: Any) -> None:
        self.context, self.is_tunnel = context, False
        super().__init__(*others)

    def is_allowed(self) -> bool:
        # The store must not see the proxy's password.
        expected = None if self.is_tunnel else f"Basic {base64.b64encode(b'ann:p@ss').decode()}"
        if self.headers.get("Proxy-Authorization") != expected:
            self.answer(407, {}, b"")
            return False
        return True

    def do_CONNECT(self) -> None:
        if self.is_allowed():
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            self.request, self.is_tunnel = self.context.wrap_socket(self.request, server_side=True), True
            self.setup()

    def forward(self) -> None:
        if self.is_allowed():
            assert self.is_tunnel or self.path.startswith(f"http://{STORE}/"), self.path
            self.path = self.path.removeprefix(f"http://{STORE}")
            self.pass_on()

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = forward


def company_network(binary: pathlib.Path, server: pathlib.Path, folder: pathlib.Path) -> str:
    """A store with a private CA that can only be reached through a proxy, and keys in an AWS profile."""
    certificate, key = folder / "store.crt", folder / "store.key"
    new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=store"]
    new += ["-addext", f"subjectAltName=DNS:{STORE}", "-out", str(certificate), "-keyout", str(key)]
    subprocess.run(new, capture_output=True, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    (folder / "config").write_text(
        f"[profile team]\naws_access_key_id = a\naws_secret_access_key = b\nendpoint_url = https://{STORE}\n"
    )
    with s3_server(server, folder) as port:
        proxy = Proxy(port, functools.partial(Forwarding, context))
        address = f"127.0.0.1:{proxy.server_port}"
        through = f"http://ann:{urllib.parse.quote('p@ss')}@{address}"
        variables = {"AWS_CONFIG_FILE": str(folder / "config"), "AWS_PROFILE": "team"}
        variables |= {"AWS_CA_BUNDLE": str(certificate), "HTTPS_PROXY": through}
        with writing(binary, folder, f"s3://{BUCKET}", variables) as member:
            result = round_trip(member, large=1)
            assert member.backup("list", AWS_ENDPOINT_URL=f"http://{STORE}", http_proxy=through)
            for changed, cause in (
                ({"AWS_CA_BUNDLE": ""}, "certificate"),
                ({"HTTPS_PROXY": address}, "proxy authorization required"),
                ({"HTTPS_PROXY": f"socks5://{address}"}, "only http:// proxies"),
            ):
                assert cause in (error := member.refusal(**changed)), error
            return result


def spoil(member: Writer, proxy: Proxy) -> str:
    member.wait_for_backup_of(1)
    member.put("greeting", "hello")
    member.put_large(12)
    moments = [member.hash()]
    member.wait_for_backup_of(moments[0][0])

    # The second full backup has several parts. The leader dies while it sends them.
    proxy.mode = "hold"
    proxy.parts.clear()
    until("an upload in parts", lambda: proxy.parts)
    member.kill()
    proxy.released.set()
    proxy.mode = "errors"
    member.start()
    member.wait_until_ready()
    member.put("greeting", "changed")
    member.cairn("ctl", "del", "greeting")
    for mode in ("errors", "half", "slow", "pass"):
        proxy.mode = mode
        member.put_large(11)
        moments.append(member.hash())
    member.wait_for_backup_of(moments[-1][0])
    # After that death the scheduled full backup waits, but a requested one does not.
    until("the wait is logged", lambda: "crashed during an earlier attempt" in member.log.read_text())
    member.cairn("backup", "now")
    assert len(member.listed()) > 1

    # A store that refuses deletes keeps all backups.
    proxy.mode = "keep"
    try:
        member.backup("prune", "--keep=1")
    except RuntimeError as error:
        assert "the bucket refused to delete objects" in str(error), error
    else:
        raise AssertionError("a refused deletion is reported as a success")
    assert len(member.listed()) > 1
    proxy.mode = "pass"
    for revision, expected in moments:
        member.check(revision, expected)
    got = member.backup("get", "greeting", f"--at={moments[0][0]}", "--print-value-only")
    assert got == "hello\n", got
    # What arrives cut in half is asked for again, or refused.
    proxy.mode = "half"
    try:
        member.check(*moments[0])
    except RuntimeError as error:
        assert "cannot" in str(error), error
    proxy.mode = "pass"
    report = member.backup("verify")
    assert "can be restored up to" in report, report
    assert "removed" in member.backup("prune", "--keep=1")
    assert len(member.listed()) == 1
    return f"{len(moments)} moments restored, {next(proxy.count)} requests"


def full_disk(binary: pathlib.Path, folder: pathlib.Path) -> str:
    disk = folder / "disk"
    disk.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", disk], check=True)
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: subprocess.call(["umount", disk]))
        # A full backup that becomes due meanwhile would log its own failure.
        member = stack.enter_context(writing(binary, folder, f"file://{disk}/backups", schedule="1h"))
        member.wait_for_backup_of(1)
        member.put_large(12)
        good = member.hash()
        member.wait_for_backup_of(good[0])
        member.put_large(12)
        lost = member.hash()
        until("the disk is full", lambda: "[-]backup failed" in member.get("/readyz?verbose"))
        assert "cairn_backup_failures 0" not in member.get("/metrics")
        # Nothing torn is listed, and what was there can be restored.
        assert member.newest() < lost[0]
        member.check(*good)
        until("it is tried again", lambda: failures(member) > 2)
        told = member.log.read_text().count("cannot write a backup")
        assert told == 1, f"told {told} times"
        subprocess.run(["mount", "-o", "remount,size=500m", disk], check=True)
        member.wait_for_backup_of(lost[0])
        member.check(*lost)
        until("it goes on", lambda: "[+]backup ok" in member.get("/readyz?verbose"))
        torn = [file for file in disk.rglob("*") if "#" in file.name]
        assert not torn, torn
        return "told once, and written again when there was room"


def failures(member: Writer) -> float:
    lines = member.get("/metrics").splitlines()
    return max((float(line.split()[1]) for line in lines if line.startswith("cairn_backup_failures ")), default=0)


def environment() -> dict[str, str]:
    """Nothing of the user's: no settings, credentials or proxies."""
    return {"PATH": os.environ["PATH"]}


def http_status(port: int, method: str, path: str, headers: dict[str, str] | None = None) -> int:
    return request(method, f"http://127.0.0.1:{port}", path, headers=headers, seconds=10)[0]
