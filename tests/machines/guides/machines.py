"""Debian machines on one network, with systemd, sshd, sudo and apt. Each is an overlay of the tree of scripts/install/machine."""

import concurrent.futures
import functools
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import threading
from collections.abc import Iterable

from tests.common.suite import HUNG, until
from tests.machines.guides import cgroups
from tests.machines.guides.pages import Block
from tests.machines.guides.shells import Shell

# The machines can read the files that these variables name.
TOOLS = ("CAIRN_ETCD_BIN_DIR", "CAIRN_CLUSTER_ETCD_BIN_DIR", "CAIRN_PROMETHEUS", "CAIRN_RELEASED_BIN")
# A second path of the packages. A service with PrivateTmp cannot see the first.
PACKAGES = "/opt/packages"
OPERATOR = 254

# What an installer does. It runs in the machine's root.
INSTALL = """
echo $name > /etc/hostname
echo LANG=C.UTF-8 > /etc/default/locale
{
  echo 127.0.0.1 localhost
  echo 127.0.1.1 $name
  for other in {1..32}; do echo 10.0.0.$other m$other.test; done
} > /etc/hosts
# Unlike machines have different free IDs.
echo "SYS_UID_MAX $((700 + number))" >> /etc/login.defs
useradd --uid 1000 --groups sudo --shell /bin/bash admin
echo 'admin ALL=(ALL:ALL) NOPASSWD: ALL' > /etc/sudoers.d/no-password
echo 'Defaults env_keep += SYSTEMD_EDITOR' > /etc/sudoers.d/editor
# These algorithms need the least CPU time.
printf '%s\\n' 'User admin' 'KexAlgorithms curve25519-sha256' 'Ciphers aes128-gcm@openssh.com' > /etc/ssh/ssh_config.d/site.conf
# The folders of the test are mounted below /tmp, so nothing may clean it.
ln -s /dev/null /etc/tmpfiles.d/tmp.conf
for unit in {timers,getty}.target {systemd-logind,ldconfig,systemd-journal-catalog-update,e2scrub_reap}.service; do
  ln -s /dev/null /etc/systemd/system/$unit
done
"""
# It runs in new namespaces for mounts and the network. The machine has cgroup v2, whichever version the host prefers.
BOOT = """
echo $$ > "$group/cgroup.procs"
mount -t tmpfs tmpfs /run
mkdir /run/root
mount -t overlay -o "lowerdir=$tree,upperdir=disk,workdir=work,index=off" overlay /run/root
[ -e disk/etc/hostname ] || chroot /run/root bash -ec "$install"
ip link add eth0 address 02:00:00:00:00:$(printf %02x $number) type veth peer name $name netns $switch
nsenter --net --target $switch ip link set dev $name master switch up
ip address add 10.0.0.$number/24 dev eth0
ip link set eth0 up
ip link set lo up
umount --lazy /sys/fs/cgroup
exec unshare --cgroup --pid --fork --mount-proc sh -ec 'mount -t cgroup2 cgroup2 /sys/fs/cgroup; exec "$@"' sh \\
  systemd-nspawn --boot --directory=/run/root --machine=$name --register=no --keep-unit --settings=no --console=read-only \\
  --network-namespace-path=/proc/self/ns/net --resolv-conf=off --timezone=off --link-journal=no "$@"
"""


def generate_key(path: pathlib.Path) -> str:
    """Returns the public key."""
    path.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", path], check=True)
    return path.with_suffix(".pub").read_text()


class Machine(Shell):
    """The operator logs in as `admin`, who shares the home of the shell. It can read the homes of the other machines."""

    def __init__(self, site: "Site", name: str, number: int) -> None:
        super().__init__(site.folder / name)
        self.site = site
        self.number = number
        self.address = f"10.0.0.{number}"
        self.dns_name = f"{name}.test"
        self.nspawn: subprocess.Popen[bytes] | None = None
        self.init = 0
        site.shells.append(self)
        self.rebuild()

    @property
    def group(self) -> pathlib.Path:
        assert self.site.group, "this part of the suite has no Debian machines"
        return self.site.group / f"{self.site.folder.name}-{self.name}"

    def rebuild(self) -> None:
        """Replaces it by an empty machine with the same address and names. The operator learns the new host key."""
        self.power_off()
        shutil.rmtree(self.folder, ignore_errors=True)
        for name in ("home/.ssh", "work"):
            (self.folder / name).mkdir(parents=True)
        os.chown(self.home, 1000, 1000)
        (self.home / ".ssh/authorized_keys").write_text(self.site.public_key)
        key = generate_key(self.folder / "disk/etc/ssh/ssh_host_ed25519_key")
        self.site.learn_host_key(f"{self.address},{self.dns_name}", key)
        self.power_on()

    def power_on(self) -> None:
        """Returns when sshd listens, with a new shell. A machine that is on is reset."""
        self.power_off()
        site = self.site
        options = [f"--bind-ro={path}" for path in (*site.visible, f"{site.packages}:{PACKAGES}")]
        writable = [str(self.folder), f"{self.home}:/home/admin", f"{site.folder}/backups:/srv/backups"]
        if self.number == OPERATOR:
            writable.append(f"{site.folder}/ssh:/root/.ssh")
        options += [f"--bind={path}" for path in writable]
        variables = [f"name={self.name}", f"number={self.number}", f"group={self.group}", f"install={INSTALL}"]
        variables += [f"switch={site.switch()}", f"tree={os.environ['CAIRN_MACHINE']}"]
        self.group.mkdir()
        console = self.folder / "console"
        with console.open("w") as log:
            nspawn = self.nspawn = subprocess.Popen(
                [*self.environment, *variables, "unshare", "--net", "--mount", "bash", "-ec", BOOT, "boot", *options],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

        def listens() -> bool:
            assert nspawn.poll() is None, f"{self.name} does not boot:\n{console.read_text()}"
            for process in (self.group / "payload/init.scope/cgroup.procs").read_text().split():
                status = pathlib.Path(f"/proc/{process}/status").read_text()
                if re.search("NSpid:.*\t1\n", status) and os.path.exists(f"/proc/{process}/root/run/sshd.pid"):
                    self.init = int(process)
            return bool(self.init)

        until(f"{self.name} has booted", listens, HUNG)
        self.open(*self.inside())

    def power_off(self) -> None:
        """No process can react, and no connection is closed. Unlike a real power cut, it keeps unsynced writes."""
        if not self.nspawn:
            return
        # The link is gone already if the machine has halted.
        unplug = ["nsenter", "--net", f"--target={self.site.switch()}", "ip", "link", "delete", self.name]
        subprocess.run(unplug, check=False, capture_output=True)
        cgroups.remove(self.group)
        self.nspawn.wait()
        if self.init:
            self.shell.wait()
        self.nspawn, self.init = None, 0

    def close(self) -> None:
        self.power_off()

    def require_sudo_password(self, password: str) -> None:
        self.run(f"chpasswd <<< admin:{shlex.quote(password)} && rm -f /etc/sudoers.d/no-password")

    def inside(self) -> list[str]:
        """The words before a command that runs on the machine, as root and beside the shell."""
        return [*self.environment, "nsenter", f"--target={self.init}", "--all", "env", f"--chdir={self.home}"]

    def path(self, path: str) -> pathlib.Path:
        """Where this process finds a file of the running machine."""
        return pathlib.Path(f"/proc/{self.init}/root{path}")

    def journal(self) -> str:
        """The messages of all boots, including the commands that sudo has logged."""
        if self.init:
            subprocess.run([*self.inside(), "journalctl", "--sync"], check=True)
        command = ["journalctl", f"--directory={self.folder}/disk/var/log/journal", "--output=cat", "--all"]
        return subprocess.run(command, check=False, capture_output=True).stdout.decode(errors="replace")


class Site:
    """A switch, the operator's machine, and the machines from 10.0.0.1 or m1.test on. Each starts at its first use."""

    def __init__(self, folder: pathlib.Path, packages: pathlib.Path, group: pathlib.Path | None) -> None:
        self.folder = folder
        self.packages = packages
        self.group = group
        self.machines: list[Machine] = []
        self.shells: list[Shell] = []
        # What the machines can read of this one, at the same paths.
        self.visible = [folder, packages]
        self.visible += {pathlib.Path(path).absolute() for name in TOOLS if (path := os.environ.get(name))}
        self.bridge: subprocess.Popen[bytes] | None = None
        self.lock = threading.Lock()
        (folder / "backups").mkdir()

    @functools.cached_property
    def operator(self) -> Machine:
        return Machine(self, "operator", OPERATOR)

    @functools.cached_property
    def public_key(self) -> str:
        return generate_key(self.folder / "ssh/id_ed25519")

    def learn_host_key(self, names: str, key: str) -> None:
        path = self.folder / "ssh/known_hosts"
        with self.lock:
            path.touch()
            others = [line for line in path.read_text().splitlines() if not line.startswith(names)]
            path.write_text("\n".join([*others, f"{names} {key}"]))

    def switch(self) -> int:
        """The process in whose network namespace the bridge is."""
        if not self.bridge:
            command = ["unshare", "--net", "sh", "-ec", "ip link add name switch up type bridge; echo; exec cat"]
            pipe = subprocess.PIPE
            self.bridge = subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True)
            assert self.bridge.stdout and self.bridge.stdout.readline(), "there is no bridge"
        return self.bridge.pid

    def add(self) -> Machine:
        """A machine without Cairn and without its user."""
        number = len(self.machines) + 1
        self.machines.append(Machine(self, f"m{number}", number))
        return self.machines[-1]

    def close(self) -> None:
        for shell in self.shells:
            shell.close()
        if self.bridge:
            self.bridge.communicate()


def in_background(machine: Machine, block: Block) -> concurrent.futures.Future[str]:
    pool = concurrent.futures.ThreadPoolExecutor(1)
    future = pool.submit(machine.execute, block)
    pool.shutdown(wait=False)
    return future


def at_once(machines: Iterable[Machine], block: Block) -> None:
    for future in concurrent.futures.as_completed([in_background(machine, block) for machine in machines]):
        future.result()
