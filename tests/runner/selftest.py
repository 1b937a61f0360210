"""Tests the table of suites and its budgets, the runner, the rotation, the package, and the start of servers."""

import contextlib
import importlib
import io
import os
import pathlib
import pkgutil
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

from tests.common.members import Cluster
from tests.common.processes import Process
from tests.common.suite import ROOT, eventually, until
from tests.runner import runner, table
from tests.runner.runner import next_step
from tests.runner.rust_tests import TARGETS
from tests.runner.system import PROGRAMS
from tests.runner.table import ALONE, LIGHT, TOOLS, Step, Tests, steps

STEPS = steps()
SHORT = [step for step in STEPS if not step.is_long]
TESTS = [step.action for step in STEPS if isinstance(step.action, Tests)]
FILES = runner.git("ls-files", "--cached", "--others", "--exclude-standard").splitlines()
# The modules with a function `main` that no step runs: tools for people, and parts of other programs.
NO_STEPS = {"system", "freeze", "switchover", "network", "old-server", "grpcio-clients"}


def functions(pattern: str) -> set[tuple[str, str]]:
    """The target and the name of each function in the integration tests that follows this pattern."""
    targets = {file: file.relative_to(ROOT).parts[2] for file in ROOT.glob("tests/*/*/**/*.rs")}
    targets |= {file: f"{file.parts[-3]}-tests" for file in ROOT.glob("crates/**/tests/*.rs")}
    targets |= dict.fromkeys(ROOT.glob("crates/**/src/tests/*.rs"), "crates")
    function = re.compile(pattern + r"(?:async )?fn (\w+)", re.MULTILINE)
    return {(targets[file], f"{file.stem}::{name}") for file in targets for name in function.findall(file.read_text())}


class Table(unittest.TestCase):
    def test_each_program_has_a_step(self) -> None:
        files = [ROOT / file for file in FILES if re.fullmatch(r"tests/[^/]+(/(?!benches/)[^/]+)?/\w+\.(py|sh)", file)]
        programs = [file for file in files if file.suffix == ".sh" or "\ndef main(" in file.read_text()]
        self.assertEqual({file.stem.replace("_", "-") for file in programs} - NO_STEPS, PROGRAMS)

    def test_each_folder_is_a_group_or_shared(self) -> None:
        folders = {file.split("/")[1] for file in FILES if re.match("tests/.+/", file)}
        self.assertEqual(folders, {*table.GROUPS, "common", "harness", "runner"})

    def test_each_target_has_a_short_step(self) -> None:
        actions = [step.action for step in SHORT]
        # What one step leaves out, another one must run.
        whole = [
            Tests(tests.target)
            for tests in TESTS
            if tests in actions and not tests.filters and Tests(tests.target, tests.without) in actions
        ]
        self.assertEqual([target for target in TARGETS if Tests(target) not in whole], [])

    def test_each_long_test_has_a_step(self) -> None:
        found = functions(r'#\[ignore = "long: .*\n')
        self.assertTrue(found)
        for target, name in found:
            filters = [text for tests in TESTS if tests.are_long and tests.target == target for text in tests.filters]
            self.assertTrue(any(text in name for text in filters), f"no step runs {name} of {target}")

    def test_each_filter_matches_a_test(self) -> None:
        found = functions("^")
        for tests in TESTS:
            names = " ".join(name for target, name in found if target == tests.target)
            self.assertEqual([text for text in tests.filters if text not in names], [])

    def test_each_tool_is_used_and_has_its_installer(self) -> None:
        self.assertEqual({tool for step in STEPS for tool in step.tools}, set(TOOLS))
        programs = {tool.installer[0] for tool in TOOLS.values()} - {"cargo"}
        self.assertEqual([program for program in programs if not os.access(ROOT / program, os.X_OK)], [])

    def test_the_release_gate_has_the_tests_of_data_safety_and_upgrades(self) -> None:
        names = {"aging", "model", "planted", "seeds", "power-cuts", "bit-flips.member", "histories.bugs", "log.long"}
        names |= {"cluster.upgrade", "cluster.split", "layouts", "production.runbooks", "packages.upgrade"}
        names |= {"apiserver", "kubeadm.helm", "etcd-suites.robustness", "guides.apply", "guides.rest"}
        for name in names:
            self.assertEqual({step.release for step in STEPS if name in (step.name, step.suite)}, {True}, name)

    def test_only_the_last_release_is_built(self) -> None:
        installers = [name for name, tool in TOOLS.items() if tool.installer[0] == "scripts/install/release"]
        self.assertEqual(installers, ["release"])

    def test_planted_faults_of_aging_need_a_program_that_passes_without_them(self) -> None:
        for program, status in (("exit 101", 101), ('[ -z "$PLANTED" ] || exit 101', 0), ("true", 1)):
            line = table.AGING_FAULTS.replace(table.AGING, f"sh -c '{program}'")
            self.assertEqual(subprocess.call(["sh", "-c", line]), status, program)

    def test_names_differ(self) -> None:
        names = [step.name for step in STEPS]
        self.assertCountEqual(names, set(names))
        names = [name for group_name, group in table.GROUPS.items() for name in (group_name, *group.suites)]
        self.assertCountEqual(names, set(names))

    def test_each_path_exists(self) -> None:
        paths = {path for suite in table.SUITES.values() for path in suite.paths.split()}
        self.assertEqual([path for path in paths if not any(file.startswith(path) for file in FILES)], [])

    def test_each_crate_names_its_suites(self) -> None:
        manifests = [file for file in FILES if file.startswith("crates/") and file.endswith("/Cargo.toml")]
        for folder in (file.removesuffix("Cargo.toml") for file in manifests):
            suites = set(table.CRATES[folder])
            self.assertTrue(suites, f"{folder}Cargo.toml needs `suites` under [package.metadata]")
            self.assertLessEqual(suites, set(table.SUITES), folder)

    def test_a_push_of_any_file_is_within_its_budget(self) -> None:
        for suites, file in {table.affected(file): file for file in FILES}.items():
            with self.subTest(file):
                minutes = runner.minutes([step for step in SHORT if step.suite in suites])
                self.assertLessEqual(table.WARM_MINUTES + minutes, table.PUSH_BUDGET, sorted(suites))

    def test_ci_and_the_release_gate_are_within_their_budgets(self) -> None:
        ci = runner.minutes([step for step in STEPS if step.ci])
        release = runner.minutes([step for step in STEPS if step.release])
        self.assertLessEqual(table.COLD_MINUTES + ci, table.CI_BUDGET)
        self.assertLessEqual(table.WARM_MINUTES + ci + release, table.RELEASE_BUDGET)


class Package(unittest.TestCase):
    def test_only_the_launcher_edits_the_search_path_of_modules(self) -> None:
        # The brackets keep this line from matching.
        search = ["git", "grep", "--untracked", "-nIE", r"sys[.]path|PYTHON[P]ATH|addsite[d]ir", "--", ":!*.md"]
        search.append(":!tests/runner/launch")
        done = subprocess.run(search, cwd=ROOT, capture_output=True, text=True, check=False)
        self.assertEqual(
            (done.stdout, done.returncode), ("", 1), "make it a command of the package: see tests/runner/launch"
        )

    def test_each_module_can_be_imported(self) -> None:
        names = {module.name for module in pkgutil.walk_packages([str(ROOT / "tests")], "tests.")}
        # These need the client libraries in the virtual environment of the suite `day`.
        for name in sorted(
            names - {"tests.etcd.day.day", "tests.etcd.day.libraries", "tests.etcd.sick_member.grpcio_clients"}
        ):
            with self.subTest(name):
                importlib.import_module(name)

    def test_each_link_starts_its_command_from_any_directory(self) -> None:
        links = [
            file
            for file in FILES
            if (ROOT / file).is_symlink() and (ROOT / file).resolve() == ROOT / "tests/runner/launch"
        ]
        self.assertIn("scripts/test/system", links)
        for link in links:
            done = subprocess.run([ROOT / link, "--help"], cwd="/", capture_output=True, text=True, check=False)
            self.assertIn(pathlib.Path(link).name, done.stdout + done.stderr, link)
            self.assertNotRegex(done.stderr, "Traceback|tests/runner/launch NAME", link)


class Order(unittest.TestCase):
    def test_the_longest_step_that_fits_is_next(self) -> None:
        light, heavy = Step("", 1, LIGHT), Step("", 5)
        self.assertEqual(next_step([light, heavy], [heavy], 2), heavy)
        self.assertEqual(next_step([light, heavy], [light, light], 2), light)
        self.assertIsNone(next_step([light], [heavy, heavy], 2))

    def test_a_step_that_runs_alone_is_last_and_admits_no_other(self) -> None:
        alone, other = Step("", 60, ALONE), Step("")
        self.assertEqual(next_step([alone, other], [], 2), other)
        self.assertIsNone(next_step([alone], [other], 64))
        self.assertEqual(runner.minutes([alone, other, other, other]), 62)
        self.assertIsNone(next_step([other], [alone], 64))


class Command(unittest.TestCase):
    """Runs scripts/test/system in a repository with a table of five steps, which exit as their variables say."""

    TABLE = """
TOOLS["tool"] = Tool(["sh", "-c", "exit ${TOOL:-0}"])
SUITES = {
    "a": Suite("The first", [], [Step("exit ${A:-0}")], paths="source"),
    "b": Suite("The second", long=[Step("exit ${B:-0}", 5, name="one", tools=["tool"]),
                                   Step("eval $C", name="two", release=True)]),
    "main": Suite("The third", [], [Step("exit ${M:-0}", ci=True)], [Step(f"true || {EXEC} mine", 9)]),
}
GROUP_OF = {"a": "letters", "b": "letters", "main": "words"}
GROUPS = {group: Group("nothing", {name: SUITES[name] for name in SUITES if GROUP_OF[name] == group})
          for group in GROUP_OF.values()}
"""

    def setUp(self) -> None:
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("scripts/test", "tests/common", "tests/runner"):
            shutil.copytree(ROOT / name, self.root / name, symlinks=True)
        for name in ("tests/__init__.py", "tests/Cargo.toml", ".gitignore"):
            shutil.copy(ROOT / name, self.root / name)
        with (self.root / "tests/runner/table.py").open("a") as file:
            file.write(self.TABLE)
        self.commit()

    def commit(self) -> None:
        author = "-c user.name=test -c user.email=test@example.com"
        status, text = self.shell(f"git init -q && git add . && git {author} commit -q -m change")
        self.assertEqual(status, 0, text)

    def shell(self, line: str) -> tuple[int, str]:
        path = f"{self.root}/scripts/test:{os.environ['PATH']}"
        variables = {"PATH": path, "CAIRN_BIN": sys.executable, "GIT_CONFIG_NOSYSTEM": "1"}
        done = subprocess.run(
            ["sh", "-c", line], cwd=self.root, env=variables, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr

    def check(self, line: str, status: int, ran: str) -> str:
        """Checks the exit status of a command line, and which steps have run. Returns its output."""
        found, text = self.shell(line)
        names = " ".join(sorted(re.findall(r"^(\S+) +\d+ s, CPU", text, re.MULTILINE)))
        self.assertEqual((found, names), (status, ran), text)
        return text

    def test_it_lists_the_groups_and_the_steps(self) -> None:
        for line in ("system", "system --list"):
            self.assertRegex(self.check(line, 0, ""), r"^letters .*\n  a .*The first\n  b .*\n\nwords ")
        self.assertRegex(self.check("system b --list", 0, ""), r"b.one .* nightly .*\nb.two .* release +eval")

    def test_names_and_options_select_steps(self) -> None:
        for arguments, ran in (
            ("letters", "a b.one b.two"),
            ("letters --without b.one", "a b.two"),
            ("main", "main.short"),
            ("main.long a", "a main.long"),
            ("words --all", "main.long main.short"),
            ("--short", "a main.short"),
            ("--ci", "main.short"),
        ):
            self.check(f"system {arguments}", 0, ran)

    def test_an_unknown_name_and_an_empty_selection_are_errors(self) -> None:
        for arguments, status in (("b.three", 2), ("--build", 2), ("a --minutes 1", 2), ("b --short", 1)):
            self.check(f"system {arguments}", status, "")

    def test_exec_prefers_the_script_and_passes_arguments_and_the_status(self) -> None:
        (self.root / "tests/common/mine.py").write_text("import sys\ndef main(): print(sys.argv[1:]); return 3")
        self.assertEqual(self.check("system exec mine --list 'a b'", 3, ""), "['--list', 'a b']\n")
        script = self.root / "tests/common/mine.sh"
        script.write_text('#!/bin/sh\necho "script $1"')
        script.chmod(0o755)
        self.assertEqual(self.check("system exec mine --help", 0, ""), "script --help\n")
        self.assertIn("local-cluster, mine", self.check("system exec other", 1, ""))

    def test_a_skipped_step_fails_in_ci_and_a_long_step_fails_without_its_tool(self) -> None:
        self.check("A=77 system a", 0, "a")
        self.check("A=77 CI=true system a", 1, "a")
        self.check("TOOL=1 system b.one", 1, "b.one")
        self.check("TOOL=1 CI=true system b.one --install", 1, "")

    def test_new_committed_and_moved_files_select_their_suites(self) -> None:
        self.check("system --changed HEAD", 0, "")
        self.check("echo text > source; system --changed HEAD", 0, "a")
        self.commit()
        self.check("system --changed HEAD~", 0, "a")
        self.check("git mv source other; system --changed HEAD", 0, "a")
        self.check("system --changed origin/main", 2, "")

    def test_only_its_own_run_decides_the_release_gate(self) -> None:
        self.check("A=1 B=1 system --rotation letters", 1, "a b.one b.two")
        self.check("system --release", 0, "a b.two")
        self.assertIn("system a --seed 7\n", self.check("A=1 system --release --seed 7", 1, "a b.two"))
        self.check("A=77 system --release", 1, "a b.two")

    def test_a_failure_in_the_rotation_keeps_its_seed_until_the_step_passes(self) -> None:
        text = self.check("A=1 B=1 system --rotation --jobs 1 --seed 7", 1, "a b.one b.two main.long")
        self.assertIn("Open failures: a, b.one", text)
        text = self.check("A=77 system --rotation letters", 0, "a b.one b.two")
        self.assertRegex(text, r"a +FAILED.*\nb.one +passed.*seed 7\nb.two +passed.*seed \d{13}\n")
        self.assertRegex(self.check("system --rotation --list", 0, ""), r"b.one +passed.* 0.0 days ago")

    def test_the_rotation_repeats_a_step_until_it_fails(self) -> None:
        self.check("C='mkdir target/once' system --rotation --minutes 600 b.two", 1, "b.two b.two")

    def test_the_rotation_starts_with_the_oldest_result_even_if_that_step_is_too_long(self) -> None:
        for ran in ("a b.two", "b.one", "a b.two"):
            self.check("system --rotation --minutes 2 --jobs 1 letters", 0, ran)


class Launcher(unittest.TestCase):
    def test_an_earlier_start_does_not_make_a_server_ready(self) -> None:
        log = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())) / "server.log"
        server = Process(["sh", "-c", "echo ready to serve client requests; exec sleep 600"], log)
        self.addCleanup(server.kill)
        server.wait_until_ready()
        server.command = ["echo", "no such flag"]
        with self.assertRaisesRegex(RuntimeError, "server does not start:\nno such flag"):
            server.restart()

    def test_a_cluster_ends_its_members_and_prints_their_logs_after_an_error(self) -> None:
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        inside = ["sh", "-c", 'echo "$@" ready to serve client requests; exec sleep 600', "sh"]
        with (
            contextlib.redirect_stderr(io.StringIO()) as printed,
            self.assertRaises(KeyError),
            Cluster(folder, "/cairn", "--shared", inside=inside) as cluster,
        ):
            first, second = cluster.found(cluster.add(2), "--first-launch")
            self.assertIn(f"--shared --initial-cluster=m1={first.peer},m2={second.peer} ", second.output())
            second.stop()
            second.launch("--second-launch").wait_until_ready()
            raise KeyError
        self.assertEqual([first.runs(), second.runs()], [False, False])
        launches = re.findall(r"--- (m\d)\n/cairn --name=\1 .* --(\w+)-launch", printed.getvalue())
        self.assertCountEqual(launches, [("m1", "first"), ("m2", "second")])

    def test_only_the_expected_error_is_retried(self) -> None:
        errors = ["later", "later", "never"]

        def attempt() -> None:
            raise RuntimeError(errors.pop(0))

        self.assertRaisesRegex(RuntimeError, "never", eventually, attempt, "later")
        self.assertRaisesRegex(RuntimeError, "it rains", until, "it rains", lambda: False, 0)


def main() -> None:
    unittest.main(__name__)
