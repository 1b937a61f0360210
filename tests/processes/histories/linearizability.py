"""Tests `cairn check linearizability` with real processes, and requires that Porcupine agrees with its verdicts.

Usage: scripts/test/system exec linearizability DIR [SERVER]. Failed runs stay below DIR. The binary is target/debug/cairn, or what CAIRN_BIN names.
With SERVER, a build with the feature sim/planted, it only checks which faults and workloads find the planted bugs.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.common.members import Cluster, Member, local_url
from tests.common.suite import ROOT, expect, finish, skip, until

CAIRN = os.environ.setdefault("CAIRN_BIN", str(ROOT / "target/debug/cairn"))
CHECK = [CAIRN, "check", "linearizability"]
# The workloads that Porcupine knows.
KINDS = {"registers", "appends", "locks", "elections", "watches"}
# On a busy machine a short run may have no verdict. It is then repeated for longer.
LENGTHS = [6, 20, 60]
# One at a time, these leave a leader with a majority or with no follower.
SINGLE_FAULTS = (
    "kill,kill-leader,kill-all,kill-defrag,kill-compact,pause,pause-leader,pause-all,partition,partition-leader,"
    "bridge,link,one-way,slow,snapshot,compact,defrag,transfer,replace"
)


def run(*line: str | Path) -> tuple[int, str]:
    done = subprocess.run(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600, check=False)
    return done.returncode, done.stdout


def judge_twice(directory: Path, *flags: str) -> tuple[int, set[str]]:
    """Returns the exit code, and the workloads in which both checkers find a violation."""
    code, text = run(ROOT / "tests/processes/histories/histories.sh", directory, *flags)
    print(text)
    own = set(re.findall(r"^(\w+) +VIOLATION", text, re.MULTILINE)) & KINDS
    second = dict(re.findall(r"^(\w+) +(right|WRONG):", text, re.MULTILINE))
    expect(all((kind in own) == (verdict == "WRONG") for kind, verdict in second.items()), "Porcupine agrees")
    return code, own & second.keys()


def agreement(top: Path) -> None:
    for seconds in LENGTHS:
        right = top / f"right-{seconds}"
        code, _ = judge_twice(right, f"--seconds={2 * seconds}")
        expect(":f :exit" not in (right / "run.edn").read_text(), "no server exits by itself")
        if code != 2:
            break
    expect(code == 0, "Cairn passes")
    expect(run(*CHECK, "--history", right)[0] == 0, "its history passes again")
    for name in ("registers", "appends"):
        longest = max((right / name).glob("*.edn"), key=lambda file: file.stat().st_size)
        expect(run(*CHECK, "--history", longest)[0] == 0, f"one file of {name} passes alone")
    expect(run(*CHECK, "--history", right / "members.edn")[0] == 2, "other operations have no verdict")
    expect(run(*CHECK, "--out", right)[0] == 2, "a run is not overwritten")

    unnoticed = set(KINDS)
    for seconds in LENGTHS:
        flags = ["--unguarded", "--from-now", "--faults=partition", f"--workloads={','.join(unnoticed)}"]
        code, noticed = judge_twice(top / f"planted-{seconds}", f"--seconds={seconds}", "--serializable", *flags)
        expect(code == 1 if noticed else code != 0, "planted mistakes never pass")
        unnoticed -= noticed
        if not unnoticed:
            break
    expect(not unnoticed, "both checkers notice every planted mistake")
    subprocess.run(["go", "test", "./..."], cwd=ROOT / "tests/processes/histories/porcupine", check=True)


def distance(top: Path) -> None:
    """A short run over this distance has too few writes for a verdict."""
    for seconds in LENGTHS:
        flags = ["--round-trip=350ms", "--faults=none", "--workloads=registers", f"--seconds={seconds}"]
        code, text = run(*CHECK, *flags, f"--out={top}/far-{seconds}")
        print(text)
        expect(code != 1, "distance causes no violation")
        medians = re.findall(r"^m\d +\d+ +([\d.]+) ms", text, re.MULTILINE)
        if len(medians) == 3:
            break
    expect(len(medians) == 3, "every distant member completes reads")
    expect(min(map(float, medians)) >= 350, "they need a round trip")


def cut_link(top: Path) -> None:
    """The leader stays, so the follower at the other end of the link cannot serve."""
    fixed_leader = ["--", "--feature-gates=LeaderPlacement=false"]
    for seconds in LENGTHS:
        flags = ["--faults=link", "--workloads=registers", f"--seconds={seconds}", f"--out={top}/link-{seconds}"]
        code, text = run(*CHECK, *flags, *fixed_leader)
        print(text)
        followers = re.findall(r" s  link m\d (m\d)$", text, re.MULTILINE)
        shares = dict(re.findall(r"^(m\d) .* ([\d.]+)%$", text, re.MULTILINE))
        has_failed = any(float(shares.get(name, 0)) > 0 for name in followers)
        expect(code != 1, "a cut link causes no violation")
        if code == 0 and has_failed:
            break
    expect(code == 0 and has_failed, "the run passes, and shows the failed requests of that follower")


def planted_bugs(top: Path, server: str) -> None:
    def violated(bug: str, *flags: str) -> set[str]:
        out = tempfile.mkdtemp(dir=top)
        code, text = run("env", f"PLANTED={bug}", *CHECK, f"--server={server}", "--rate=200", f"--out={out}", *flags)
        print(text)
        expect(code != 2, "the run has a verdict")
        return set(re.findall(r"^(\w+) +VIOLATION", text, re.MULTILINE))

    found = violated("txn-misses-own-writes", "--faults=none", "--seconds=30")
    expect(found == {"transactions"}, "only `transactions` reads what the same transaction has written")
    five = ["one-follower-confirms", "--members=5", "--workloads=registers,set", "--seed=1"]
    expect(bool(violated(*five, "--faults=split", "--seconds=40")), "`split` finds a leader that trusts one follower")
    expect(not violated(*five, f"--faults={SINGLE_FAULTS}", "--seconds=100"), "the other faults do not")


def cluster_of_the_user(top: Path) -> None:
    """A member with TLS and a user who owns one prefix, on which another client writes and compacts."""
    with Cluster(top, CAIRN) as cluster:
        member = Member(cluster, "member", local_url("https"))
        cluster.callback(shutil.rmtree, member.data, ignore_errors=True)
        member.serve("--auto-tls", "--bcrypt-cost=4")
        reach = [f"--endpoints={member.client}", "--insecure-skip-tls-verify"]
        cluster.client_flags = [reach[1], "--dial-timeout=60s", "--command-timeout=60s", "--user=root:secret"]

        def ctl(line: str) -> str:
            return member.cairn("ctl", *line.split(), stdin="secret\n")

        for name in ["root", "ann"]:
            ctl(f"user add {name}:secret")
            ctl(f"role add {name}")
            ctl(f"user grant-role {name} {name}")
        ctl("role grant-permission ann readwrite ann/ --prefix")
        ctl("auth enable")
        check = [*CHECK, *reach, "--user=ann:secret", "--dial-timeout=60s"]
        code, text = run(*check, f"--out={top}/denied")
        expect(code == 2 and "--prefix" in text, "a missing permission is reported")
        has_new_password = False
        for seconds in LENGTHS:
            shared = top / f"shared-{seconds}"
            line = [*check, "--prefix=ann/", "--rate=1000", f"--seconds={seconds}", f"--out={shared}"]
            with subprocess.Popen(line) as running:
                while running.poll() is None:
                    ctl(f"compact {json.loads(ctl('put ann/other 1 -w json'))['header']['revision']}")
                    time.sleep(0.3)
                    if not has_new_password and (shared / "set").exists():
                        # This invalidates the run's token.
                        ctl("user passwd ann --interactive=false")
                        has_new_password = True
            if running.returncode != 2:
                break
        expect(running.returncode == 0, "writes and compactions of others cause no violation")
        expect("needs the role root" in (shared / "report.html").read_text(), "the report says why it has no hashes")
        with subprocess.Popen([*check, "--prefix=ann/", "--workloads=set", f"--out={top}/interrupted"]) as running:
            until("the run has begun", (top / "interrupted/set").exists)
            running.send_signal(signal.SIGINT)
        expect(ctl("get ann --prefix --keys-only").split() == ["ann/other"], "runs remove their keys, and no others")


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def ending(directory: Path, how: signal.Signals, of_server: signal.Signals, forks: bool = False) -> tuple[int, str]:
    """Sends one signal to the server of a run, and then one to the command."""
    # The server is a script that leaves its process ID.
    script = directory.with_suffix(".sh")
    start = '"$@" & echo $! > "$0.pid"; wait' if forks else 'echo $$ > "$0.pid"; exec "$@"'
    script.write_text(f'#!/bin/sh\nset -- "{CAIRN}" "$@"\n{start}\n')
    script.chmod(0o755)
    line = [*CHECK, "--members=1", "--faults=none", "--workloads=set", f"--server={script}", f"--out={directory}"]
    # The settings of the user's own server must not reach it.
    environment = {**os.environ, "ETCD_DATA_DIR": f"{directory}/other"}
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True, env=environment) as running:
        until("the run has begun", (directory / "run.edn").exists)
        server = int(Path(f"{script}.pid").read_text())
        os.kill(server, of_server)
        if of_server == signal.SIGKILL:
            until("the exit is noticed", lambda: ":f :exit" in (directory / "run.edn").read_text())
        running.send_signal(how)
        text = running.communicate()[0]
    until(f"no server stays after {how.name}", lambda: not is_alive(server))
    return running.returncode, text


def failures(top: Path) -> None:
    code, text = ending(top / "ctrl-c", signal.SIGINT, signal.SIGCONT, forks=True)
    expect(code == 2 and "interrupted" in text and not (top / "ctrl-c/data").exists(), "Ctrl-C cleans up")
    ending(top / "killed", signal.SIGKILL, signal.SIGSTOP)
    shutil.rmtree(top / "killed/data")
    expect(run(*CHECK, "--history", top / "killed")[0] == 2, "half a recording has no verdict")
    code, text = ending(top / "crash", signal.SIGTERM, signal.SIGKILL)
    expect(code == 2 and "m1 exited unexpectedly" in text and '"msg"' in text, "a crash is reported with its log")
    for flag in ["no-such-flag", "nor-this-one"]:
        code, text = run(*CHECK, f"--out={top}/refused", "--", f"--{flag}")
        expect(code == 2 and flag in text, "a server that does not start is reported with its reason")
    expect(run(*CHECK, "--secnds=1")[0] == 2, "a typo does not look like a violation")


def short_form(top: Path) -> None:
    failures(top)
    distance(top)
    cut_link(top)
    cluster_of_the_user(top)
    if shutil.which("go"):
        agreement(top)
    else:
        skip("the comparison with Porcupine, because Go is not installed")


def main() -> None:
    if len(sys.argv) not in (2, 3) or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    Path(sys.argv[1]).mkdir(parents=True, exist_ok=True)
    top = Path(tempfile.mkdtemp(dir=sys.argv[1])).resolve()
    if len(sys.argv) == 3:
        planted_bugs(top, sys.argv[2])
    else:
        short_form(top)
    shutil.rmtree(top)
    finish()
