"""Lints the GitHub workflows, and runs their scripts with mocks of gh, buildah and helm, and made-up advisories.

  scripts/test/system exec workflows "$(scripts/install/actionlint)"

Needs no network.
"""

import argparse
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib

from tests.common.suite import ROOT, expect

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
TAG = f"v{VERSION}"
CHART = "scripts/kubernetes/cairn/Chart.yaml"
VALUES = "scripts/kubernetes/cairn/values.yaml"
CHANGELOG = "docs/CHANGELOG.md"
COPIED = ("scripts/release", "scripts/dev/advisories", ".github/rust-version", "Cargo.toml", "Cargo.lock")
REGISTRY = "127.0.0.1:1/owner"
# It fails if its command line contains FAILING. A release is a folder, and a packaged chart is its values.
MOCK = f"""\
#!/bin/sh -e
line="${{0##*/}} $*"
echo "$line" >&2
case $line in
  *"${{FAILING:-nothing fails}}"*) exit 1 ;;
  'gh release list'*) ls ;;
  'gh release create'*) mkdir "$3" && for word; do [ ! -f "$word" ] || cp "$word" "$3"; done ;;
  'helm package'*) cp "$2/values.yaml" "$4/cairn-{VERSION}.tgz" ;;
esac
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("actionlint", type=pathlib.Path)
    actionlint = parser.parse_args().actionlint
    subprocess.run([actionlint, *(ROOT / ".github/workflows").iterdir()], check=True)
    test_order()
    for test in (test_plan, test_publish, test_advisories):
        with tempfile.TemporaryDirectory() as folder:
            top = pathlib.Path(folder)
            for name in (*COPIED, CHART, VALUES, CHANGELOG):
                (top / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, top / name)
            for name in ("gh", "buildah", "helm"):
                (top / name).write_text(MOCK)
                (top / name).chmod(0o755)
            test(top)


def run(top: pathlib.Path, *command: str, fails: bool = False) -> str:
    """Returns all output of a command, which finds the programs in `top` first."""
    environment = os.environ | {"PATH": f"{top}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=top, env=environment, capture_output=True, text=True, check=False)
    if (done.returncode != 0) != fails:
        sys.exit(f"{' '.join(command)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout + done.stderr


def test_order() -> None:
    text = (ROOT / ".github/workflows/packages.yml").read_text().partition("\njobs:\n")[2]
    jobs = dict(re.findall(r"^  ([\w-]+):\n((?:    .*\n)+)", text, re.MULTILINE))

    def awaited(job: str) -> set[str]:
        needs = re.findall(r"[\w-]+", "".join(re.findall(r"needs: (.*)", jobs[job])))
        return {job}.union(*map(awaited, needs))

    expect("uses: ./.github/workflows/ci.yml" in text, "a tag runs CI")
    expect("command: .ci/run --release\n" in jobs["gate"], "a tag runs the gate")
    (writer,) = (job for job in jobs if ": write" in jobs[job])
    expect(awaited(writer) == set(jobs) and " if: " not in text, "the only job that can publish needs all others")


def test_plan(top: pathlib.Path) -> None:
    plan = ["scripts/release", "plan"]
    builder = re.fullmatch(r"builder=rust:1\.\d+\.\d+-\w+\n", run(top, *plan, TAG))
    expect(builder is not None, "the versions agree, and the builder's Rust is pinned")
    expect("Cargo.toml" in run(top, *plan, "v0.0.1", fails=True), "another tag is refused")
    (top / CHANGELOG).write_text(f"## {VERSION}-rc.1\n")
    expect(CHANGELOG in run(top, *plan, TAG, fails=True), "a version without release notes is refused")
    chart = top / CHART
    chart.write_text(re.sub("appVersion: .*", "appVersion: 0.0.1", chart.read_text()))
    expect("appVersion" in run(top, *plan, TAG, fails=True), "an outdated chart is refused")


def test_publish(top: pathlib.Path) -> None:
    for arch, machine in (("amd64", "x86_64"), ("arm64", "aarch64")):
        folder = top / "built" / arch
        folder.mkdir(parents=True)
        for name in (
            f"cairn-{VERSION}-linux-{arch}.tar.gz",
            f"cairn-{VERSION}-linux-{arch}.image.tar",
            f"cairn_{VERSION}_{arch}.deb",
            f"cairn-etcd_{VERSION}_all.deb",
            f"cairntest-{VERSION}-py3-none-manylinux2014_{machine}.manylinux_2_17_{machine}.whl",
        ):
            (folder / name).write_text(f"{name} from {arch}")

    def publish(folder: str = "built", failing: str = "", fails: bool = True) -> str:
        command = ["scripts/release", "publish", TAG, folder, REGISTRY.title()]
        return run(top, "env", f"FAILING={failing}", *command, fails=fails)

    def expect_refusal(printed: str, reason: str, what: str) -> None:
        expect(reason in printed and not re.search(" (push|create) ", printed), f"{what} publishes nothing")

    expect_refusal(publish("built/amd64"), "arm64", "a missing architecture")
    for arch in ("amd64", "arm64"):
        (wheel,) = top.glob(f"built/{arch}/*.whl")
        newer = wheel.rename(wheel.with_name(wheel.name.replace("2_17", "2_18")))
        expect_refusal(publish(), "needs glibc 2.18", f"a newer glibc on {arch}")
        newer.rename(wheel)
    for failing in ("release list", "manifest push", "helm push", "release create"):
        expect(failing in publish(failing=failing) and not (top / TAG).exists(), f"a failed {failing} fails the job")
    (top / f"{TAG}-rc.1").mkdir()
    printed = publish(fails=False)
    verified = run(top / TAG, "sha256sum", "--check", "--strict", "SHA256SUMS")
    expect(verified.count(": OK") == 10, "the repeated job releases all packages, the chart and their checksums")
    added = re.findall(r"manifest add .*-(\w+)\.image\.tar", printed)
    expect(
        added == ["amd64", "arm64"] and f"docker://{REGISTRY}/cairn:{VERSION}" in printed, "one name has both images"
    )
    values = (top / TAG / f"cairn-{VERSION}.tgz").read_text()
    expect(f'image:\n  registry: "{REGISTRY}"\n  repository: cairn\n' in values, "the chart uses that image")
    expect_refusal(publish(), "released already", "a second run")


def test_advisories(top: pathlib.Path) -> None:
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    run(top, *git, "init")
    (top / "crates").mkdir()

    def check(crate: str, kind: str, is_accepted: bool) -> None:
        informational = "" if kind == "vulnerable" else f'informational = "{kind}"\n'
        advisory = f'[advisory]\nid = "RUSTSEC-9999-0001"\npackage = "{crate}"\n{informational}'
        (top / "crates/advisory.md").write_text(f"```toml\n{advisory}```\n")
        run(top, *git, "add", "crates")
        run(top, *git, "commit", "--message=advisory")
        printed = run(top, "scripts/dev/advisories", "--update", ".", fails=not is_accepted)
        verdict = "passes" if is_accepted else "fails"
        expect(("NOT JUDGED" in printed) != is_accepted, f"{kind} {crate} {verdict}")

    check("chrono", "unmaintained", True)
    check("chrono", "unsound", False)
    check("chrono", "vulnerable", False)
    check("tokio", "unmaintained", False)
    # A crate of this workspace only shares its name with that on crates.io.
    check("clock", "vulnerable", True)
    # The reason to accept chrono lapses when no library needs it.
    lock = top / "Cargo.lock"
    packages = lock.read_text().split("\n\n")
    kept = [text for text in packages if "source = " not in text or '"chrono",' not in text]
    lock.write_text("\n\n".join(kept))
    check("chrono", "unmaintained", False)
