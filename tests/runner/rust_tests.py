"""Builds Rust tests, and runs those whose needs are met."""

import dataclasses
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from typing import Any

from tests.common.suite import ROOT
from tests.runner import children
from tests.runner.step_run import Run
from tests.runner.table import NEEDS, OPTIMISED, TOOLS, Step, Tests

# The targets of tests/Cargo.toml with `test = false`, and whether they use Rust's test harness.
TARGETS: dict[str, bool] = {
    target["name"]: target.get("harness", True)
    for target in tomllib.loads((ROOT / "tests/Cargo.toml").read_text())["test"]
    if not target.get("test", True)
}

# .ci/run lints the test build while it compiles it. The builds of tools have other features, and are not linted.
WITHOUT_CLIPPY = {"RUSTC_WORKSPACE_WRAPPER": ""}


@dataclasses.dataclass
class Executable:
    """A test binary."""

    path: str
    name: str
    manifest: pathlib.Path
    is_optimised: bool

    def target(self) -> str:
        """Its name in the table."""
        if self.manifest == ROOT / "benches/Cargo.toml":
            return "benches"
        has_row = self.manifest == ROOT / "tests/Cargo.toml" and self.name in TARGETS
        return self.name if has_row or self.is_optimised else "crates"


def cargo(*arguments: str, is_tool: bool = False) -> list[dict[str, Any]]:
    """Builds something. Returns Cargo's messages about the executables."""
    command = ["cargo", *arguments, "--locked", "--message-format=json-render-diagnostics"]
    environment = os.environ | (WITHOUT_CLIPPY if is_tool else {})
    with tempfile.TemporaryFile("w+") as output:
        if children.run(command, ROOT, environment, output).status != 0:
            sys.exit(f"cargo {' '.join(arguments)} failed")
        output.seek(0)
        messages = [json.loads(line) for line in output if line.startswith("{")]
    return [message for message in messages if message.get("executable")]


def build_binary() -> str:
    (binary,) = cargo("build", "--release")
    return str(binary["executable"])


def build(steps: Sequence[Step]) -> list[Executable]:
    """Selects the whole workspace: for a part of it, Cargo would build dependencies again with other features."""
    names = {step.action.target for step in steps if isinstance(step.action, Tests)}
    targets = [f"--test={name}" for name in TARGETS if name in names]
    if "benches" in names:
        targets.append("--example=benches")
    # `--tests` would make Cargo ignore the targets that are named beside it.
    selections = [targets, ["--tests"] if "crates" in names else []]
    command = ["test", "--workspace", "--features=benches/measure", "--no-run"]
    messages = [message for chosen in selections if chosen for message in cargo(*command, *chosen)]
    built = executables(messages, is_optimised=False)
    if of_scripts := {step.builds for step in steps if step.builds}:
        cargo("build", "--workspace", *sorted(of_scripts))
    if any("optimised" in step.tools for step in steps):
        built += executables(cargo(*OPTIMISED.split(), is_tool=True), is_optimised=True)
    return built


def executables(messages: Sequence[dict[str, Any]], is_optimised: bool) -> list[Executable]:
    tests = {message["executable"]: message for message in messages if message["profile"]["test"]}
    found = [
        Executable(path, message["target"]["name"], pathlib.Path(message["manifest_path"]), is_optimised)
        for path, message in tests.items()
    ]
    return sorted(found, key=lambda executable: (executable.manifest, executable.name))


def met_needs() -> set[str]:
    met = {need for need, tools in NEEDS.items() if all(os.environ.get(TOOLS[tool].variable) for tool in tools)}
    # Root in a container often may not create namespaces or mount.
    probe = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "true"]
    is_root = os.geteuid() == 0 and shutil.which("unshare")
    if not is_root or subprocess.run(probe, capture_output=True, check=False).returncode != 0:
        met.remove("root")
    return met


def run_target(run: Run, wanted: Tests, built: Sequence[Executable]) -> None:
    met = met_needs()
    own = [executable for executable in built if executable.target() == wanted.target]
    if not own:
        run.fail("Cargo has built no test binary for this suite")
    for executable in own:
        if TARGETS.get(wanted.target, True):
            run_tests(run, executable, met, wanted)
        else:
            run_conformance(run, executable, met)


def run_conformance(run: Run, executable: Executable, met: set[str]) -> None:
    """The only target with a `main` of its own."""
    if "etcd" not in met:
        run.skip("conformance needs etcd")
        return
    command = [executable.path]
    if "prometheus" in met:
        command += ["--prometheus", os.environ[TOOLS["prometheus"].variable]]
    else:
        run.skip("the comparison of alerts and dashboards needs prometheus")
    run.as_one_test(command, executable.manifest.parent, cargo_variables(executable))


def cargo_variables(executable: Executable) -> dict[str, str]:
    """What `cargo test` adds to the environment of a test."""
    package = tomllib.loads(executable.manifest.read_text())["package"]
    configured = tomllib.loads((ROOT / ".cargo/config.toml").read_text())["env"]
    return {
        "CARGO": shutil.which("cargo") or "cargo",
        "CARGO_MANIFEST_DIR": str(executable.manifest.parent),
        "CARGO_MANIFEST_PATH": str(executable.manifest),
        "CARGO_PKG_NAME": package["name"],
    } | {
        name: os.environ.get(name, value if isinstance(value, str) else str(ROOT / value["value"]))
        for name, value in configured.items()
    }


def run_tests(run: Run, executable: Executable, met: set[str], wanted: Tests) -> None:
    """Runs the tests of a binary whose needs are met."""
    try:
        tests = list_tests(executable, wanted.filters)
    except (subprocess.CalledProcessError, KeyError) as error:
        run.fail(f"the tests of {executable.path} cannot be listed: {error!r}")
        return
    selected = []
    for test, reason in tests.items():
        is_long = reason is not None and not reason.startswith("needs ")
        if is_long != wanted.are_long or any(text in test for text in wanted.without):
            continue
        if reason is None or is_long:
            # In `crates`, the short ones belong to `cargo test --workspace`.
            selected += [test] if is_long or wanted.target != "crates" else []
        else:
            needs = set(reason.removeprefix("needs ").split(", "))
            if unknown := needs - set(NEEDS):
                run.fail(f"{test} has an unknown need: {', '.join(sorted(unknown))}")
            elif missing := needs - met:
                run.skip(f"{executable.name} {test} needs {', '.join(sorted(missing))}")
            else:
                selected.append(test)
    if not selected:
        return
    run.note(f"== {executable.name} of {executable.manifest.parent.relative_to(ROOT)}")
    command = [executable.path, "--include-ignored", "--exact", *selected]
    status, output = run.execute(command, executable.manifest.parent, cargo_variables(executable))
    # The last one, since the output of a test may contain that of another test binary.
    results = re.findall(r"^test result: \w+\. (\d+) passed; (\d+) failed;", output, re.MULTILINE)
    passed, failed = map(int, results[-1]) if results else (0, 0)
    run.passed += passed
    run.failed += failed
    if passed + failed != len(selected) or (status != 0 and not failed):
        ended = re.findall(r"^test (\S+) .*\.\.\. (?:ok|FAILED)", output, re.MULTILINE)
        run.fail(f"exit status {status}; tests without a result: {sorted(set(selected) - set(ended))}")


def list_tests(executable: Executable, filters: Sequence[str]) -> dict[str, str | None]:
    """The tests of a binary, each with the reason if it is ignored."""

    def find(pattern: str, *arguments: str) -> list[str]:
        done = subprocess.run([executable.path, *arguments], capture_output=True, text=True, check=True)
        return re.findall(pattern, done.stdout, re.MULTILINE)

    tests: dict[str, str | None] = dict.fromkeys(find(r"^(\S+): test$", "--list", *filters))
    if ignored := find(r"^(\S+): test$", "--list", "--ignored", *filters):
        # Only an attempt to run an ignored test prints the reason.
        lines = find(r"^test (\S+ .*\.\.\. ignored.*)$", "--color=never", "--exact", *ignored)
        reasons = {line.split()[0]: line.partition("... ignored, ")[2] for line in lines}
        tests |= {test: reasons[test] for test in ignored}
    return tests
