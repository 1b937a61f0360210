"""Installs each package in a place of its own, and uses it: version, put, get, stop, and data that was there before.

  scripts/test/system exec packages                                 of a build that takes its time
  scripts/test/system exec packages --binary target/debug/cairn     of this binary
  scripts/test/system exec packages --before PATH                   over the data of an earlier release, whose binary this is
  scripts/test/system exec packages --git                           also `cargo install --git` of the last commit, which compiles

Each installation serves etcd's own etcdctl, from CAIRN_ETCD_BIN_DIR or scripts/install/etcd.

The .debs go into a fresh Debian from scripts/install/machine, where three machines then become a
cluster by one command; the image's files become the root of a process, read-only, as a container has them; and the
archive lies in an empty folder, as do the wheel's virtual environment and the files of the .debs. All have a network of
their own, so that the ports are the usual ones. Needs Linux and root.
"""

import argparse
import contextlib
import json
import os
import pathlib
import queue
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import tomllib
from collections.abc import Iterator, Sequence

from tests.common import namespaces
from tests.common.suite import CACHE, ROOT, THIS_COMMAND, finish, skip
from tests.machines.packages import broken_share, containers

# The tree of scripts/install/machine.
DEBIAN = "debian-machine"
FROM_GIT = CACHE / "from-git"
PATIENCE = 300
READY = "ready to serve client requests"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=pathlib.Path, help="[default: a build with the profile dist]")
    parser.add_argument("--before", type=pathlib.Path, help="[default: the binary itself]")
    parser.add_argument("--offline", action="store_true", help="install the .debs only if a Debian is kept already")
    parser.add_argument("--git", action="store_true", help="also install from this repository's git URL")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        # Whatever is started or mounted in there ends with it.
        spaces = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        if not shutil.which("unshare") or subprocess.run([*spaces, "true"], check=False).returncode != 0:
            skip("packages are tested in namespaces, which need Linux and root")
            finish()
        if not options.offline or (CACHE / DEBIAN).exists():
            subprocess.run([ROOT / "scripts/install/machine"], check=False, stdout=subprocess.DEVNULL)
        if not os.environ.get("CAIRN_ETCD_BIN_DIR"):
            os.environ["CAIRN_ETCD_BIN_DIR"] = run(str(ROOT / "scripts/install/etcd"), timeout=None).strip()
        if options.git:
            # From elsewhere, so that the checkout's .cargo/config.toml does not apply.
            install = ["cargo", "install", "--locked", "--force", f"--git={ROOT.as_uri()}", f"--root={FROM_GIT}"]
            run(*install, cwd=pathlib.Path("/"), timeout=None)
        os.execvp(spaces[0], [*spaces, *THIS_COMMAND, "--inside"])
    run("ip", "link", "set", "lo", "up")
    with tempfile.TemporaryDirectory(prefix="cairn-packages-") as folder:
        top = pathlib.Path(folder)
        binary = ["--binary", str(options.binary), "--compression=0"] if options.binary else []
        made = run(str(ROOT / "scripts/package"), "--output", str(top / "packages"), *binary, timeout=None)
        archive, *debian_packages, image, wheel = map(pathlib.Path, made.splitlines())
        earlier = Earlier(archive, options.before, top / "earlier")
        try:
            test_archive(archive, earlier, top / "archive")
            test_image(image, earlier, top / "image")
            test_wheel(wheel, earlier, top / "wheel")
            if options.binary:
                test_install(options.binary, top / "cargo")
            test_cargo_directories(top / "directories")
            if options.git:
                test_git(earlier, top / "git")
            test_upgrade(top / "upgrade")
            test_removal(top / "removal")
            test_purge_check(top / "check")
            test_debian_files(debian_packages, earlier, top / "files")
            if (CACHE / DEBIAN).exists():
                test_debian(debian_packages, earlier, top / "debian")
            elif not options.offline:
                skip("the .debs: scripts/install/machine could not make a Debian")
        finally:
            for mounted in ("debian/root", "debian/above"):
                subprocess.run(["umount", "--lazy", top / mounted], check=False, capture_output=True)
    finish()


def test_install(binary: pathlib.Path, home: pathlib.Path) -> None:
    """`scripts/package --install` also replaces a binary that is running."""
    install = ["env", f"CARGO_HOME={home}", str(ROOT / "scripts/package"), "--install", f"--binary={binary}"]
    installed = str(home / "bin/cairn")
    expect("the installed path", run(*install).strip(), installed)
    with serving(installed, cwd=home):
        run(*install)
        expect("a put", run(installed, "put", "key", "value"), "OK\n")
    print("scripts/package --install: ok", flush=True)


def test_cargo_directories(top: pathlib.Path) -> None:
    """With each setting of Cargo's directories, a program of one line is built and installed as by `cargo install`."""
    checkout = {
        "Cargo.toml": '[package]\nname = "cairn"\nedition = "2021"\n[workspace]\n[profile.dist]\ninherits = "dev"\n',
        "src/main.rs": "fn main() {}\n",
        # These skip the training and the old glibc.
        "empty.profdata": "",
        "scripts/install/sysroot": "#!/bin/sh\n",
        "scripts/package": (ROOT / "scripts/package").read_text(),
    }
    in_home = {"home/config.toml": 'install.root = "./a"\nbuild.target-dir = "shared"'}
    in_checkout = in_home | {"checkout/.cargo/config.toml": 'install.root = "./b"'}
    variables = [f"CARGO_INSTALL_ROOT={top}/c", f"CARGO_BUILD_TARGET_DIR={top}/built"]
    for settings, environment in ((in_home, []), (in_checkout, []), (in_checkout, variables)):
        for name, text in ({f"checkout/{name}": text for name, text in checkout.items()} | settings).items():
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_text(text)
            (top / name).chmod(0o755)
        env = ["env", "-u", "CARGO_TARGET_DIR", f"--chdir={top}/checkout", f"CARGO_HOME={top}/home", *environment]
        run(*env, "cargo", "generate-lockfile", "--offline")
        run(*env, "cargo", "install", "--offline", "--debug", "--no-track", "--path=.")
        (by_cargo,) = top.glob("**/bin/cairn")
        by_cargo.unlink()
        installed = run(*env, "scripts/package", "--install", "--profile=empty.profdata")
        expect("the installed path", installed.strip(), str(by_cargo))
        run(str(by_cargo))
        shutil.rmtree(top)
    print("Cargo's directories: ok", flush=True)


def run(*command: str, cwd: pathlib.Path | None = None, fails: bool = False, timeout: int | None = PATIENCE) -> str:
    """What a command prints; it has to succeed, or to fail."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False, timeout=timeout)
    if (done.returncode != 0) != fails:
        raise SystemExit(f"{shlex.join(command)} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise SystemExit(f"{what}: {found!r} instead of {wanted!r}")


@contextlib.contextmanager
def serving(*command: str, cwd: pathlib.Path | None = None) -> Iterator[None]:
    """A member that serves, and is stopped in order afterwards."""
    member = subprocess.Popen(command, cwd=cwd, stderr=subprocess.PIPE, text=True)
    lines: queue.Queue[str] = queue.Queue()

    def read() -> None:
        for line in member.stderr or ():
            lines.put(line)
        lines.put("")

    threading.Thread(target=read, daemon=True).start()
    said = ""
    try:
        while READY not in said:
            line = lines.get(timeout=PATIENCE)
            said += line
            if not line:
                raise SystemExit(f"{shlex.join(command)} does not serve:\n{said}")
        yield
        member.terminate()
        expect(f"{shlex.join(command)}: exit code", member.wait(PATIENCE), 0)
    finally:
        member.kill()


def uses(inside: Sequence[str], folder: str, member: Sequence[str], cwd: pathlib.Path | None = None) -> None:
    """Puts and gets with the programs of a package; goes on after a stop."""
    ctl, utl = [*inside, f"{folder}/etcdctl"], [*inside, f"{folder}/etcdutl"]
    expect("version", run(*inside, f"{folder}/etcd", "--version", cwd=cwd).split("\n")[0], "etcd Version: 3.7.5")
    expect("etcdutl", run(*utl, "version", cwd=cwd).split("\n")[0], "etcdutl version: 3.7.5")
    with serving(*member, cwd=cwd):
        expect("put", run(*ctl, "put", "greeting", "hello", cwd=cwd), "OK\n")
        expect("get", run(*ctl, "get", "greeting", cwd=cwd), "greeting\nhello\n")
    with serving(*member, cwd=cwd):
        expect("get after a stop", run(*ctl, "get", "greeting", cwd=cwd), "greeting\nhello\n")


class Earlier:
    """What an earlier release has left: a member's directory, with keys, their past, and a lease."""

    def __init__(self, archive: pathlib.Path, binary: pathlib.Path | None, folder: pathlib.Path) -> None:
        folder.mkdir()
        unpacked = unpack(archive, folder)
        ctl = f"{unpacked}/etcdctl"
        self.data = folder / "default.etcd"
        with serving(str((binary or unpacked / "cairn").resolve()), cwd=folder):
            for value in ("first", "second"):
                for key in range(10):
                    run(ctl, "put", f"key-{key}", value)
            run(ctl, "del", "key-9")
            self.lease = run(ctl, "lease", "grant", "1000000").split()[1]

    def leave(self, place: pathlib.Path, owner: int) -> None:
        """Leaves it at a place, as its owner would have."""
        shutil.copytree(self.data, place)
        run("chown", "-R", f"{owner}:{owner}", str(place))

    def is_there(self, ctl: Sequence[str], cwd: pathlib.Path | None = None) -> None:
        """A member has all of it."""
        expect("a key from before", run(*ctl, "get", "key-7", "--print-value-only", cwd=cwd), "second\n")
        expect("its past", run(*ctl, "get", "key-7", "--rev=11", "--print-value-only", cwd=cwd), "first\n")
        expect("all keys", len(run(*ctl, "get", "key-", "--prefix", "--keys-only", cwd=cwd).split()), 9)
        expect("the lease", self.lease in run(*ctl, "lease", "list", cwd=cwd), True)


def serves_etcdctl(earlier: Earlier, *member: str, cwd: pathlib.Path | None = None) -> None:
    """etcd's own client reads the earlier data, writes, lists the members, and reads again after a restart."""
    etcdctl = os.path.join(os.environ["CAIRN_ETCD_BIN_DIR"], "etcdctl")
    with serving(*member, cwd=cwd):
        earlier.is_there([etcdctl])
        expect("put", run(etcdctl, "put", "client", "etcdctl", f"--lease={earlier.lease}"), "OK\n")
        expect("get", run(etcdctl, "get", "client"), "client\netcdctl\n")
        expect("members", run(etcdctl, "member", "list").count(", started, "), 1)
    with serving(*member, cwd=cwd):
        expect("get after a restart", run(etcdctl, "get", "client"), "client\netcdctl\n")


def expect_manual(folder: pathlib.Path) -> None:
    """Every page is there, and every relative link leads to a file of the package."""
    pages = [page.relative_to(ROOT) for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]]
    expect("missing pages", [str(page) for page in pages if not (folder / page).is_file()], [])
    broken = []
    for page in folder.rglob("*.md"):
        prose = re.sub(r"(`+).*?\1", "", page.read_text(), flags=re.DOTALL)
        links = re.findall(r'(?:\]\(|src="|href="|\n\[.*\]: )([^\s"#)]+)', prose)
        relative = [link for link in links if ":" not in link]
        broken += [f"{page}: {link}" for link in relative if not (page.parent / link).exists()]
    expect("broken links", broken, [])


def unpack(archive: pathlib.Path, folder: pathlib.Path) -> pathlib.Path:
    with tarfile.open(archive) as tar:
        tar.extractall(folder, filter="tar")
    (top,) = folder.iterdir()
    return top


def test_archive(package: pathlib.Path, earlier: Earlier, folder: pathlib.Path) -> None:
    folder.mkdir()
    top = unpack(package, folder)
    earlier.leave(folder / "default.etcd", 0)
    serves_etcdctl(earlier, f"{top}/cairn", cwd=folder)
    uses([], str(top), [f"{top}/etcd"], cwd=folder)
    expect_notices(top)
    expect_manual(top)
    print(f"{package.name}: ok", flush=True)


def test_wheel(package: pathlib.Path, earlier: Earlier, folder: pathlib.Path) -> None:
    """The command `cairn`. The suite `wrappers` tests the fixtures."""
    platforms = package.stem.rpartition("-")[2].split(".")
    expect("the wheel's platform tags", platforms, sorted(platforms))
    run(sys.executable, "-m", "venv", str(folder))
    run(f"{folder}/bin/pip", "install", "--no-index", "--disable-pip-version-check", str(package))
    earlier.leave(folder / "default.etcd", 0)
    serves_etcdctl(earlier, "env", "-u", "CAIRN_BIN", f"PATH={folder}/bin", "cairn", cwd=folder)
    (licenses,) = folder.glob("lib/*/site-packages/cairntest-*/licenses")
    expect_notices(licenses)
    expect_manual(folder / "share/doc/cairn")
    print(f"{package.name}: ok", flush=True)


def test_git(earlier: Earlier, folder: pathlib.Path) -> None:
    shutil.move(FROM_GIT, folder)
    binary = f"{folder}/bin/cairn"
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    expect("version", re.findall("Cairn Version: (.*)", run(binary, "--version")), [version])
    earlier.leave(folder / "default.etcd", 0)
    serves_etcdctl(earlier, binary, cwd=folder)
    print("cargo install --git: ok", flush=True)


def test_image(package: pathlib.Path, earlier: Earlier, folder: pathlib.Path) -> None:
    folder.mkdir()
    image = containers.unpack(package, folder / "root")
    entry = image.config["Entrypoint"]
    expect("the entry point", entry, ["/usr/local/bin/cairn"])
    expect_notices(image.root / "usr/share/doc/cairn")
    notices, listed = (
        (image.root / "usr/share/doc/cairn" / name).read_text() for name in ("NOTICES", "cairn.cdx.json")
    )
    copied = [f"/{path.relative_to(image.root)}" for path in image.root.rglob("*.so*")]
    expect("libraries of the image", any("libc.so" in path for path in copied), True)
    expect("libraries without a notice", [path for path in copied if path not in notices or path not in listed], [])
    authorities = (image.root / "etc/ssl/certs/ca-certificates.crt").read_text()
    expect("public authorities", authorities.count("BEGIN CERTIFICATE") > 50, True)
    # The owner of the volume, and who uses it: root has its own, others have theirs or one that anybody may write to.
    for user, owner, mode in ((0, 0, 0o700), (1000, 1000, 0o700), (65532, 0, 0o1777)):
        volume = folder / f"volume-{user}"
        volume.mkdir()
        os.chown(volume, owner, owner)
        volume.chmod(mode)
        earlier.leave(volume / "default.etcd", user)
        inside = image.inside({"/var/lib/cairn": volume}, user)
        serves_etcdctl(earlier, *inside, *entry)
        uses(inside, "/usr/local/bin", [*inside, *entry, "--name", "s1"])
        # The command lines that people have for etcd's image begin with the program.
        uses(inside, "/usr/local/bin", [*inside, *entry, "/usr/local/bin/etcd", "--name", "s1"])
    print(f"{package.name}: ok", flush=True)


def expect_notices(folder: pathlib.Path) -> None:
    """Licences of what is linked, and the list of it."""
    notices = (folder / "NOTICES").read_text()
    expect("the licence of bundled C code", "For Zstandard software" in notices, True)
    expect("its terms", bool(re.search(r"\nzstd-sys \S+ \(.*BSD", notices)), True)
    parts = json.loads((folder / "cairn.cdx.json").read_text())["components"]
    expect("unescaped package URLs", [part["purl"] for part in parts if "+" in part["purl"]], [])
    listed = {part["name"] for part in parts}
    expect("parts", listed & {"tokio", "redb", "ring", "proptest"}, {"tokio", "redb", "ring"})


def test_upgrade(folder: pathlib.Path) -> None:
    """The package's script after an upgrade: it minds policy-rc.d, waits for no quorum, and ends well though the service fails.
    Programs that only write down what they are asked stand in for the system's.
    """
    folder.mkdir()
    for name in ("useradd", "install", "systemctl"):
        (folder / name).write_text(f'#!/bin/sh\necho "{name} $*" >> {folder}/asked\n[ {name} != systemctl ]\n')
        (folder / name).chmod(0o755)
    for policy, restarts in ((0, True), (101, False)):
        steps = [
            "for place in /run /srv /usr/sbin /var/lib; do mount -t tmpfs tmpfs $place; done",
            "mkdir -p /run/systemd/system",
            f"printf '#!/bin/sh\\nexit {policy}\\n' > /usr/sbin/policy-rc.d",
            "chmod +x /usr/sbin/policy-rc.d",
            f'PATH="{folder}:$PATH" sh {ROOT}/scripts/debian/postinst configure 0.0.1',
        ]
        (folder / "asked").write_text("")
        run("unshare", "--mount", "sh", "-ec", "\n".join(steps))
        asked = (folder / "asked").read_text()
        expect("a restart", "systemctl --no-block try-restart cairn.service" in asked, restarts)
        expect("anything that waits", re.findall(r"^systemctl (?:start|restart|try-restart)", asked, re.MULTILINE), [])
    print("the script of an upgrade: ok", flush=True)


def test_removal(folder: pathlib.Path) -> None:
    """The removal obeys policy-rc.d and succeeds although systemctl fails. A purge removes the log and keeps the data."""
    folder.mkdir()
    (folder / "systemctl").write_text(f'#!/bin/sh\necho "$*" >> {folder}/asked\nexit 1\n')
    (folder / "systemctl").chmod(0o755)
    for policy, stops in ((0, True), (101, False)):
        steps = [
            "for place in /run /usr/sbin /var/lib /var/log; do mount -t tmpfs tmpfs $place; done",
            "mkdir -p /run/systemd/system /var/lib/cairn/member /var/log/cairn",
            f"printf '#!/bin/sh\\nexit {policy}\\n' > /usr/sbin/policy-rc.d",
            "chmod +x /usr/sbin/policy-rc.d",
            f'export PATH="{folder}:$PATH"',
            f"sh {ROOT}/scripts/debian/prerm remove",
            f"sh {ROOT}/scripts/debian/postrm purge",
            "find /var/lib /var/log -mindepth 1",
        ]
        (folder / "asked").write_text("")
        left = run("unshare", "--mount", "sh", "-ec", "\n".join(steps)).split()
        expect("what a purge leaves", left, ["/var/lib/cairn", "/var/lib/cairn/member"])
        expect("a stop", bool(re.search("stop|--now", (folder / "asked").read_text())), stops)
    print("the scripts of a removal: ok", flush=True)


def test_purge_check(folder: pathlib.Path) -> None:
    """The check in the scripts of etcd-server, from its insertion to its removal. The folder takes the place of /var/lib."""
    if not shutil.which("dpkg-query"):
        skip("the check in the scripts of etcd-server: there is no dpkg-query")
        return
    scripts = [folder / f"dpkg/info/etcd-server.{name}" for name in ("prerm", "postrm")]
    data = folder / "etcd/default/member/cairn.redb"
    for path in (scripts[0], data):
        path.parent.mkdir(parents=True)
    original = b'#!/bin/sh\nif [ "$1" = purge ]; then\n  echo purged\nfi\n\n# \xe9, and no line break'

    def shell(line: str, fails: bool = False) -> str:
        hidden = "for place in /run /var/log /usr/share/doc; do mount -t tmpfs tmpfs $place; done"
        steps = f"{hidden}; mount --bind {folder} /var/lib; PATH=/var/lib:$PATH; {line} 2>&1"
        return run("unshare", "--mount", "sh", "-ec", steps, cwd=ROOT / "scripts/debian", fails=fails)

    def after(line: str, before: bytes) -> bytes:
        for script in scripts:
            script.write_bytes(before)
            script.chmod(0o755)
        expect(f"the output of {line}", shell(f"sh {line}"), "")
        (content,) = {script.read_bytes() for script in scripts}
        return content

    status = (
        "Package: etcd-server\nStatus: install ok {}\nVersion: 3\nArchitecture: all\nMaintainer: -\nDescription: -\n"
    )
    for text in ("", status.format("not-installed")):
        (folder / "dpkg/status").write_text(text)
        expect("the output without etcd-server", shell("sh postinst triggered"), "")
    (folder / "dpkg/status").write_text(status.format("installed"))
    checked = after("postinst triggered", original)
    expect("a purge without data", shell(f"{scripts[1]} purge"), "purged\n")
    expect("an updated check", after("postinst triggered", checked.replace(b"exit 1", b"exit 2")), checked)
    edited = original.replace(b"\n", b"\n# Added by the package cairn.\n", 1)
    expect("a script with only the comment", after("postrm remove", after("postinst triggered", edited)), edited)
    expect("the scripts during an upgrade", after("postrm upgrade", checked), checked)
    for action in ("remove", "purge"):
        data.touch()
        expect("the scripts while data remains", after(f"postrm {action}", checked), checked)
        refusal = shell(f"{scripts[1]} {action}", fails=True)
        expect("advice without the manual", refusal.endswith("out of /var/lib/etcd.\n"), True)
        data.unlink()
        expect("the restored scripts", after(f"postrm {action}", checked), original)
    (folder / "dpkg-query").write_text('#!/bin/sh\n[ "$1" != --control-path ] && exec /usr/bin/dpkg-query "$@"\n')
    (folder / "dpkg-query").chmod(0o755)
    expect("a warning", "do not remove or purge etcd-server" in shell("sh postinst triggered"), True)
    print("the check in the scripts of etcd-server: ok", flush=True)


def test_debian_files(packages: Sequence[pathlib.Path], earlier: Earlier, folder: pathlib.Path) -> None:
    """Unpacks the .debs without running their scripts, which needs no fresh Debian."""
    if not shutil.which("dpkg-deb"):
        skip("the files of the .debs: there is no dpkg-deb")
        return
    for package in packages:
        run("dpkg-deb", "--extract", str(package), str(folder))
    expect("changelogs", len(list(folder.glob("usr/share/doc/*/changelog.gz"))), len(packages))
    earlier.leave(folder / "default.etcd", 0)
    serves_etcdctl(earlier, f"{folder}/usr/bin/cairn", cwd=folder)
    expect_notices(folder / "usr/share/doc/cairn")
    expect_manual(folder / "usr/share/doc/cairn")
    print("the files of the .debs: ok", flush=True)


def test_debian(packages: Sequence[pathlib.Path], earlier: Earlier, folder: pathlib.Path) -> None:
    root, above = folder / "root", folder / "above"
    for path in (root, above):
        path.mkdir(parents=True)
    # What is written goes to memory, so that the fresh one stays fresh.
    run("mount", "-t", "tmpfs", "tmpfs", str(above))
    for name in ("upper", "work"):
        (above / name).mkdir()
    layers = f"lowerdir={CACHE / DEBIAN},upperdir={above / 'upper'},workdir={above / 'work'}"
    run("mount", "-t", "overlay", "-o", layers, "overlay", str(root))
    inside = ["env", "-i", "PATH=/usr/sbin:/usr/bin", "chroot", str(root)]
    for package, name in zip(packages, ("cairn", "cairn-etcd"), strict=True):
        shutil.copy(package, root / f"tmp/{name}.deb")
    test_neighbours(root, inside)

    unit = (root / "usr/lib/systemd/system/cairn.service").read_text().splitlines()
    said = dict(line.split("=", 1) for line in unit if "=" in line and not line.startswith("#"))
    settings = (root / said["EnvironmentFile"].lstrip("-/")).read_text().splitlines()
    variables = [line for line in [said["Environment"], *settings] if line and not line.startswith("#")]
    as_user = [str(shutil.which("chroot")), f"--userspec={said['User']}:{said['Group']}", str(root)]
    member = ["env", "-i", *variables, *as_user, said["ExecStart"]]

    # An earlier release ran here, and this one is installed over it.
    data = root / "var/lib/cairn"
    owner = int(run(*inside, "id", "-u", "cairn"))
    data.rmdir()
    earlier.leave(data, owner)
    with (root / "etc/cairn/cairn.env").open("a") as settings_file:
        settings_file.write("ETCD_QUOTA_BACKEND_BYTES=1000000000\n")
    run(*inside, "dpkg", "--install", "/tmp/cairn.deb")
    expect("settings after an upgrade", "QUOTA" in (root / "etc/cairn/cairn.env").read_text(), True)
    serves_etcdctl(earlier, *member)
    expect_manual(root / "usr/share/doc/cairn")
    uses(inside, "/usr/bin", member)
    test_cluster(root, (ROOT / "scripts/systemd/cairn.env").read_text())
    test_service(root)

    run(*inside, "dpkg", "--purge", "cairn-etcd", "cairn")
    expect("what is left", (root / "usr/bin/etcd").exists() or (root / "etc/cairn").exists(), False)
    expect("data that is left", (data / "member/wal").exists(), True)
    run("umount", str(root))
    run("umount", str(above))
    print(f"{' and '.join(package.name for package in packages)}: ok", flush=True)


def test_neighbours(root: pathlib.Path, inside: Sequence[str]) -> None:
    """Installs the packages where Debian's etcd has files of the same names."""
    install = [*inside, "dpkg", "--install"]
    etcdctl = root / "usr/bin/etcdctl"
    for name in ("etcd-server", "etcd-client"):
        files = root / "tmp" / name
        (files / "DEBIAN").mkdir(parents=True)
        about = "Version: 0.0.1\nArchitecture: all\nMaintainer: x <x@localhost>\nDescription: x\n"
        (files / "DEBIAN/control").write_text(f"Package: {name}\n{about}")
        (files / "usr/bin").mkdir(parents=True)
        if name == "etcd-client":
            (files / "usr/bin/etcdctl").symlink_to("true")
        run(*inside, "dpkg-deb", "--build", f"/tmp/{name}", f"/tmp/{name}-other.deb")
    # A machine that serves by Debian's etcd.
    run(*install, "/tmp/etcd-server-other.deb", "/tmp/etcd-client-other.deb")
    run(*install, "/tmp/cairn.deb")
    expect("etcdctl beside Debian's", os.readlink(etcdctl), "true")
    run(*install, "/tmp/cairn-etcd.deb", fails=True)
    run(*inside, "dpkg", "--purge", "cairn-etcd", "cairn", "etcd-server", "etcd-client")
    # A machine that was upgraded to 0.7.0 can have links that belong to no package.
    run(*install, "/tmp/cairn.deb")
    etcdctl.symlink_to("cairn")
    run(*inside, "dpkg", "--remove", "cairn")
    expect("etcdctl without cairn", etcdctl.is_symlink(), False)
    run(*install, "/tmp/cairn.deb", "/tmp/cairn-etcd.deb")
    expect("etcdctl", os.readlink(etcdctl), "cairn")


def test_cluster(root: pathlib.Path, settings: str) -> None:
    """Three machines with these files and names of their own become a cluster: by the manual's command line, which is the
    same on all of them, and by what the service's settings say of that.
    """
    # In here, no namespace of anybody else is to be seen.
    pathlib.Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
    network = namespaces.Network(3)
    machines = ",".join(network.address(machine) for machine in (1, 2, 3))
    by_flags = ["cairn", "--join", machines, "--listen-client-urls", "http://0.0.0.0:2379"]
    lines = r"^#(ETCD_JOIN=.*|ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379|ETCD_CLUSTER_SECRET=)$"
    offered = re.findall(lines, settings, re.MULTILINE)
    expect("settings for a cluster", len(offered), 3)
    filled = [line.replace("10.0.0.1,10.0.0.2,10.0.0.3", machines) for line in offered]
    by_settings = ["env", *(f"{line}{'5' * 64}" if line.endswith("SECRET=") else line for line in filled), "cairn"]
    for number, command in enumerate((by_flags, by_settings)):
        members = []
        began = time.monotonic()
        for machine in (1, 2, 3):
            home = root / f"root/{number}-{machine}"
            home.mkdir()
            begin = f'mount -t proc proc {root}/proc && hostname machine-{machine} && exec "$@"'
            enter = ["unshare", f"--root={root}", f"--wd=/root/{home.name}", "--"]
            line = [*network.inside(machine), "unshare", "--uts", "sh", "-c", begin, "sh", *enter, *command]
            with (home / "log").open("w") as log:
                members.append(subprocess.Popen(line, stderr=log))
        ctl = [*network.inside(1), "chroot", str(root), "cairn", "ctl"]
        while subprocess.run([*ctl, "put", "greeting", "hello"], check=False, capture_output=True).returncode != 0:
            if time.monotonic() > began + PATIENCE or any(member.poll() is not None for member in members):
                log_text = (root / f"root/{number}-1/log").read_text()
                raise SystemExit(f"three machines do not serve:\n{log_text}")
        seconds = time.monotonic() - began
        print(f"three machines with Debian: a write is acknowledged after {seconds:.1f} s", flush=True)
        # A write needs only two members, so the third may not have published its URLs yet.
        while ", , " in run(*ctl, "member", "list") and time.monotonic() < began + PATIENCE:
            time.sleep(0.2)
        # Clients are told addresses that lead to the machines, though nothing else can be reached from them.
        urls = {line.split(", ")[4] for line in run(*ctl, "member", "list").splitlines()}
        expect("client URLs", urls, {f"http://{address}:2379" for address in machines.split(",")})
        for member in members:
            member.terminate()
        for member in members:
            expect("exit code", member.wait(PATIENCE), 0)
    network.close()


@contextlib.contextmanager
def booted(root: pathlib.Path) -> Iterator[list[str]]:
    """Boots a real systemd, and yields the words before a command that runs on that machine."""
    boot = ["systemd-nspawn", f"--directory={root}", "--private-network", "--register=no", "--keep-unit", "--boot"]
    with subprocess.Popen([*boot, "--quiet", "--console=read-only"], stdout=subprocess.DEVNULL) as machine:
        try:
            deadline = time.monotonic() + PATIENCE
            while machine.poll() is None and time.monotonic() < deadline:
                for child in pathlib.Path(f"/proc/{machine.pid}/task/{machine.pid}/children").read_text().split():
                    inside = ["env", "-i", "PATH=/usr/sbin:/usr/bin", "nsenter", f"--target={child}", "--all"]
                    ask = [*inside, "systemctl", "is-active", "multi-user.target"]
                    is_inside = os.path.exists(f"/proc/{child}/root/run/host/container-manager")
                    if is_inside and subprocess.run(ask, check=False, capture_output=True).returncode == 0:
                        yield inside
                        return
                time.sleep(0.2)
            raise SystemExit("systemd does not boot")
        finally:
            machine.terminate()


def test_service(root: pathlib.Path) -> None:
    """The service under a real systemd, with all that its unit forbids."""
    if not shutil.which("systemd-nspawn"):
        skip("the service: there is no systemd-nspawn")
        return
    with booted(root) as inside:

        def shell(line: str) -> str:
            # A command that outlived nsenter would keep the machine from halting.
            return run(*inside, "timeout", str(PATIENCE), "sh", "-ec", line, timeout=None)

        def back_up_to(folder: str, setting: str) -> None:
            """As the manual describes it."""
            (root / "etc/systemd/system/cairn.service.d").mkdir(exist_ok=True)
            (root / "etc/systemd/system/cairn.service.d/override.conf").write_text(f"[Service]\n{setting}\n")
            shell(f"mkdir -p {folder}; mount -t tmpfs share {folder}; install -d -o cairn -g cairn -m 0700 {folder}")
            shell(f"echo ETCD_BACKUP_URL=file://{folder} >> /etc/cairn/cairn.env; systemctl daemon-reload")

        def restart_and_put(value: str) -> None:
            # Otherwise systemd would limit the rate of starts.
            expect(value, shell(f"systemctl reset-failed; systemctl restart cairn; etcdctl put key {value}"), "OK\n")

        def wait_for_backup(folder: str, value: str) -> None:
            shell(f"until cairn backup get key file://{folder} | grep -x {value}; do sleep 1; done")

        back_up_to("/srv/backups", "")
        restart_and_put("up")
        expect("a key after a restart", shell("systemctl restart cairn; etcdctl get key"), "key\nup\n")
        shell("systemctl show -P After cairn | grep -q remote-fs; systemctl kill -s HUP cairn")
        shell("until systemctl show -P NRestarts cairn | grep -qx 1; do sleep 1; done; systemctl start cairn")
        wait_for_backup("/srv/backups", "up")
        shell("mkdir /srv/other; install -d -o cairn /opt/own")
        as_service = "nsenter --mount --target $(systemctl show -P MainPID cairn) -S $(id -u cairn) -G $(id -g cairn)"
        expect("what is writable", shell(f"{as_service} find /srv /opt /etc -maxdepth 1 -writable"), "/srv/backups\n")
        print("the service under systemd: ok", flush=True)

        shares = {"/srv/backups": "", "/share": "ProtectSystem=full", "/mnt/backups": "ReadWritePaths=/mnt"}
        if not os.path.exists("/dev/fuse"):
            skip("the service without its share: there is no FUSE")
            shares = {}
        for folder, setting in shares.items():
            back_up_to(folder, setting)
            for fault in ("stale", "hung"):
                shell("systemctl stop cairn")
                with broken_share.mounted(inside, folder, is_stale=fault == "stale"):
                    restart_and_put(fault)
                if setting:
                    # The first folder has shown that the member retries by itself, which takes longer.
                    shell("until cairn backup now; do sleep 1; done")
                wait_for_backup(folder, fault)
                print(f"the service while {folder} is {fault}: ok", flush=True)
