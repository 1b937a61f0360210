"""Lets a fuzzer loose on every parser of foreign bytes, and says what it has found.

  scripts/test/system exec fuzz                     each target for a minute
  scripts/test/system exec fuzz 600                 for ten
  scripts/test/system exec fuzz 600 wal json        only these
  scripts/test/system exec fuzz --jobs 2 600        two at a time

The targets are in tests/simulation/fuzz/targets, and begin from what lies in tests/simulation/fuzz/corpus. What is found on the way is
kept in target/fuzz/found, for the next run to go on from; what a target fails on is in target/fuzz/failures. An
input that has shown a bug belongs into the corpus once the bug is mended: `cargo test` reads all of it.

Needs rustup; a nightly compiler and cargo-fuzz are installed if they are not there.
"""

import argparse
import concurrent.futures
import dataclasses
import os
import pathlib
import re
import shutil
import subprocess
import sys

from tests.common.suite import ROOT

HOME = ROOT / "tests/simulation/fuzz"
OUT = ROOT / "target" / "fuzz"
# `cargo install --git` looks for binaries in all folders but hidden ones, and wants to find those of one package.
PACKAGE = HOME / ".package"


@dataclasses.dataclass
class Result:
    line: str
    failures: list[str]
    ended: bool


def main() -> None:
    options = arguments()
    # The nightly compiler comes without Clippy.
    os.environ.pop("RUSTC_WORKSPACE_WRAPPER", None)
    install()
    binaries = build(options.targets)
    if options.install:
        return
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda target: run(binaries, target, options.seconds), options.targets))
    print(f"{'target':11} {'runs':>12} {'a second':>9} {'edges':>7} {'features':>9} {'corpus':>7} {'MiB':>5}")
    for result in results:
        print(result.line)
    failed = [failure for result in results for failure in result.failures]
    for failure in failed:
        print(f"\nfound: {failure}")
    sys.exit(1 if failed or not all(result.ended for result in results) else 0)


def arguments() -> argparse.Namespace:
    known = sorted(path.stem for path in (HOME / "targets").glob("*.rs"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seconds", nargs="?", type=int, default=60)
    parser.add_argument("targets", nargs="*", metavar="target", help=", ".join(known))
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--install", action="store_true", help="only build the fuzzers")
    options = parser.parse_args()
    unknown = set(options.targets) - set(known)
    if unknown:
        parser.error(f"no such target: {', '.join(sorted(unknown))}")
    options.targets = options.targets or known
    return options


def install() -> None:
    if not shutil.which("rustup"):
        sys.exit("fuzz: rustup is needed, for a nightly compiler")
    toolchains = subprocess.run(["rustup", "toolchain", "list"], check=True, capture_output=True, text=True).stdout
    if not any(line.startswith("nightly") for line in toolchains.splitlines()):
        subprocess.run(["rustup", "toolchain", "install", "nightly", "--profile", "minimal"], check=True)
    if subprocess.run(["cargo", "fuzz", "--version"], check=False, capture_output=True).returncode != 0:
        subprocess.run(["cargo", "install", "cargo-fuzz", "--locked", "--debug"], check=True)


def build(targets: list[str]) -> pathlib.Path:
    # The fuzzers get the versions that Cairn ships with. Cargo adds libFuzzer to the copy.
    shutil.copy(ROOT / "Cargo.lock", PACKAGE)
    # Cairn is safe Rust: what an address sanitizer would look for the compiler has ruled out, and without it
    # the same time holds several times as many runs. Overflows and debug assertions are looked at.
    command = ["cargo", "+nightly", "fuzz", "build", "--fuzz-dir", ".", "--sanitizer", "none", "--target-dir", str(OUT)]
    # Each crate is a feature of the package, so only what these targets call is built.
    sources = "".join((HOME / "targets" / f"{target}.rs").read_text() for target in targets)
    command += ["--features", ",".join(re.findall(r"(\w+)::fuzzing", sources))]
    subprocess.run(command, cwd=PACKAGE, check=True)
    version = subprocess.run(["rustc", "+nightly", "-vV"], check=True, capture_output=True, text=True).stdout
    host: str = re.findall(r"^host: (.*)$", version, re.MULTILINE)[0]
    return OUT / host / "release"


def run(binaries: pathlib.Path, target: str, seconds: int) -> Result:
    found, failures = OUT / "found" / target, OUT / "failures" / target
    for directory in (found, failures):
        directory.mkdir(parents=True, exist_ok=True)
    before = set(failures.iterdir())
    command = [
        str(binaries / target),
        str(found),
        str(HOME / "corpus" / target),
        f"-max_total_time={seconds}",
        "-max_len=4096",
        "-timeout=10",
        "-rss_limit_mb=2048",
        f"-artifact_prefix={failures}/",
        "-print_final_stats=1",
    ]
    log = failures.parent / f"{target}.log"
    with log.open("wb") as output:
        code = subprocess.run(command, check=False, stdout=output, stderr=output).returncode
    text = log.read_text(errors="replace")
    state = (re.findall(r"cov: (\d+) ft: (\d+) corp: (\d+)/", text) or [("-", "-", "-")])[-1]
    line = (
        f"{target:11} {stat(text, 'number_of_executed_units'):>12} {stat(text, 'average_exec_per_sec'):>9} "
        f"{state[0]:>7} {state[1]:>9} {state[2]:>7} {stat(text, 'peak_rss_mb'):>5}"
    )
    new = sorted(set(failures.iterdir()) - before)
    if code != 0 and not new:
        print(f"fuzz: {target} ended with {code}, see {log}", file=sys.stderr)
    words = re.findall(r"panicked at .*\n.*|ERROR: libFuzzer: .*", text)
    told = [f"{target}: {'; '.join(words[:2]) or f'exit code {code}'}\n  {binaries / target} {path}" for path in new]
    return Result(line, told, code == 0)


def stat(text: str, name: str) -> str:
    """One of the numbers that libFuzzer prints in the end."""
    return next(iter(re.findall(rf"^stat::{name}: *(\d+)", text, re.MULTILINE)), "-")
