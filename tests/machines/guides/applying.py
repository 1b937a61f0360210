"""An operator who runs `cairn apply` at a terminal, and an application that writes meanwhile."""

import itertools
import re
import shlex

from tests.common.suite import until
from tests.machines.guides.deploying import SETTINGS, download, link_package
from tests.machines.guides.machines import Machine, Site
from tests.machines.guides.pages import PRODUCTION, Block
from tests.machines.guides.witness import Witness, endpoints

PASSWORD = "open 'sesame' $(touch /pwned)"
ANSWER = r"""
set timeout -1
spawn -noecho cairn {*}$argv
expect {
  "Password for sudo" { exec sh -c "until stty -aF $spawn_out(slave,name) | grep -qw -- -echo; do :; done"; send "$env(PASSWORD)\r"; exp_continue }
  "this plan" { send y\r; exp_continue }
  eof
}
exit [lindex [wait] 3]
"""
AT_A_TERMINAL = r"""cairn() {
  [ "$1" = apply ] || { command cairn "$@"; return; }
  expect -f ~/answer -- "$@" < /dev/null | stdbuf -oL tr -d '\r' | tee -a ~/transcript
}"""
# Each write has new connections, with the files and endpoints that the application has by then.
LOAD = """(
for round in $(seq 10000); do
  [ ! -e stop ] || break
  own=$(readlink application)
  export ETCDCTL_ENDPOINTS=$(paste -sd, endpoints)
  export ETCDCTL_CACERT=$own/ca.crt ETCDCTL_CERT=$own/load.crt ETCDCTL_KEY=$own/load.key
  cairn ctl put load/$round value --command-timeout 2s && echo load/$round $EPOCHREALTIME >> written &
  sleep 0.5
done > /dev/null 2>> errors
wait
) & load=$!"""
LONGEST_PAUSE = 3


def printed(output: str) -> Block:
    """The commands in the output of `cairn init` or `cairn cert`."""
    return Block("the output of cairn", "", "".join(re.findall(r"^    (.*\n)", output, re.MULTILINE)))


class Fleet:
    def __init__(self, site: Site) -> None:
        self.site, self.operator = site, site.operator
        link_package(site, self.operator)
        download(site, self.operator)
        (self.operator.home / "answer").write_text(ANSWER)
        self.operator.run(f"export PASSWORD={shlex.quote(PASSWORD)}; ln -s cairn-cluster/certs .; {AT_A_TERMINAL}")

    def create(self, flags: str = "") -> list[Machine]:
        members = [self.site.add() for _ in range(3)]
        self.operator.execute(printed(self.operator.run(f"cairn init 10.0.0.1 10.0.0.2 10.0.0.3 {flags}")))
        self.start_writing()
        return members

    def create_idle(self, *settings: Block) -> list[Machine]:
        """The cluster of the production guide, with these edits of its folder. Nothing writes to it."""
        members = [self.site.add() for _ in range(3)]
        for block in (PRODUCTION.block("Init", "cairn init"), *settings, PRODUCTION.block("Apply")):
            self.operator.execute(block)
        self.operator.run(". cairn-cluster/client.env")
        return members

    def apply(self, flags: str = "") -> str:
        status, output = self.operator.attempt(f"cairn apply {flags}")
        assert status == 0, output
        return output

    def fail(self, reason: str, flags: str = "") -> str:
        status, output = self.operator.attempt(f"cairn apply {flags}")
        assert status == 1 and reason in output, output
        return output

    def refuse(self, reason: str, flags: str = "") -> None:
        before = self.states()
        self.fail(reason, flags)
        assert self.states() == before, "a machine has changed"

    def set(self, line: str, file: str = "cairn-cluster/cluster.env") -> None:
        self.operator.run(f"echo {shlex.quote(line)} >> {file}")

    def undo(self) -> None:
        self.operator.run("sed -i '$d' cairn-cluster/cluster.env")

    def states(self) -> list[str]:
        line = f"systemctl show -P MainPID cairn; cat {SETTINGS}"
        return [machine.attempt(line)[1] for machine in self.site.machines if machine.init]

    def lead(self, machine: Machine) -> None:
        find = f"cairn member list | awk -F ', ' '/{machine.address}/ {{print $1}}'"
        self.operator.run(f"cairn move-leader $({find}) # repeat until it leads")

    def add_administrator(self, user: str) -> None:
        for words in (f"cert client {user}", f"user add {user} --no-password", f"user grant-role {user} root"):
            self.operator.run(f"cairn {words}")

    def copy_folder(self) -> str:
        return self.operator.run("to=$(mktemp -dp .) && cp -r cairn-cluster/* $to && echo $to").strip()

    def hand_out(self) -> None:
        self.operator.run(f"ln -s {self.copy_folder()}/certs next && mv -T next application")

    def start_writing(self) -> None:
        self.add_administrator("load")
        self.hand_out()
        self.operator.run(r"printf 'https://10.0.0.%s:2379\n' {1..6} > endpoints")
        self.operator.run(f"touch written; {LOAD}")
        self.await_writes()

    def written(self) -> dict[str, float]:
        lines = (self.operator.home / "written").read_text().splitlines()
        return {key: float(time) for key, time in map(str.split, lines)}

    def await_writes(self) -> list[str]:
        count = len(self.written())
        until("the application writes", lambda: len(self.written()) > count + 1)
        return list(self.written())

    def stop_writing(self) -> None:
        self.await_writes()
        self.operator.run("touch stop; wait $load")

    def check(self, members: list[Machine]) -> None:
        """These members have every write. Each run has done what it planned, and has shown no secret."""
        witness = Witness(self.operator)
        witness.check_cluster(members, "https")
        for endpoint in endpoints(members, "https"):
            assert set(self.written()) <= set(witness.etcdctl(endpoint, "get load/ --prefix --keys-only").split())
        assert "Plan:" not in self.apply("--dry-run")
        transcript = self.operator.run("cat transcript")
        for run in transcript.split("Plan:"):
            planned, taken = (set(re.findall(rf"\n{mark} (.*)", run)) for mark in (r" +\d+\.", r"\[\d+/\d+\]"))
            assert taken <= planned, run
        secret = self.operator.run("(. cairn-cluster/10.0.0.1/cairn.env; echo $ETCD_CLUSTER_SECRET)").strip()
        for text in (transcript, *(machine.journal() for machine in self.site.machines)):
            assert not re.search(f"sesame|PRIVATE KEY|{secret}", text), "a secret is exposed"
        for machine in members:
            left = "ls -d /pwned /{run,var/tmp}/cairn-apply.?????? 2> /dev/null; find /etc/cairn -type f -perm /007"
            assert machine.run(left) == "", machine.output()
        pause = max(later - earlier for earlier, later in itertools.pairwise(sorted(self.written().values())))
        print(f"{len(self.written())} writes are kept, and the longest pause was {pause:.1f} s", flush=True)
        assert pause <= LONGEST_PAUSE


def environment(machine: Machine) -> dict[str, str]:
    """That of the running server."""
    text = machine.run("cat /proc/$(systemctl show -P MainPID cairn)/environ")
    return dict(pair.split("=", 1) for pair in text.split("\0") if pair)
