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
from tests.runner.table import ALONE, LIGHT, TOOLS, Step, Tests, steps

SHORT = steps(are_long=False)
STEPS = [*SHORT, *steps(are_long=True)]
LINES = [step.action for step in STEPS if isinstance(step.action, str)]
TESTS = [step.action for step in STEPS if isinstance(step.action, Tests)]
FILES = runner.git("ls-files", "--cached", "--others", "--exclude-standard").splitlines()
# The runner, and a tool for people.
NO_SUITES = {"system", "cluster"}


def functions(pattern: str) -> set[tuple[str, str]]:
    """The target and the name of each function in the integration tests that follows this pattern."""
    targets = {file: file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/*/**/*.rs")}
    targets |= {file: f"{file.parts[-3]}-tests" for file in ROOT.glob("crates/**/tests/*.rs")}
    targets |= dict.fromkeys(ROOT.glob("crates/**/src/tests/*.rs"), "crates")
    function = re.compile(pattern + r"(?:async )?fn (\w+)", re.MULTILINE)
    return {(targets[file], f"{file.stem}::{name}") for file in targets for name in function.findall(file.read_text())}


class Table(unittest.TestCase):
    def test_each_script_has_a_row(self) -> None:
        scripts = {path.name for path in (ROOT / "scripts/test").iterdir() if path.is_file() and not path.suffix}
        self.assertEqual(scripts - NO_SUITES, set(re.findall(r"scripts/test/([\w-]+)", " ".join(LINES))))

    def test_each_target_has_a_short_form(self) -> None:
        actions = [step.action for step in SHORT]
        # What one step leaves out, another one must run.
        whole = [
            Tests(tests.target)
            for tests in TESTS
            if tests in actions and not tests.filters and Tests(tests.target, tests.without) in actions
        ]
        self.assertEqual([target for target in TARGETS if Tests(target) not in whole], [])

    def test_each_long_test_has_a_step(self) -> None:
        found = functions(r'#\[ignore = "scripts/soak.*\n')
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

    def test_a_release_needs_the_whole_models_and_the_tests_of_data_safety(self) -> None:
        names = {"aging", "kubernetes", "model", "planted", "seeds", "fuzz", "power-cuts.phases", "bit-flips.member"}
        names |= {"etcd-suites.robustness", "cluster.upgrade", "guides.apply", "guides.rest", "log.long"}
        for name in names:
            needed = {bool(step.gate or step.release) for step in STEPS if name in (step.name, step.suite)}
            self.assertEqual(needed, {True}, name)

    def test_planted_faults_of_aging_need_a_program_that_passes_without_them(self) -> None:
        for program, status in (("exit 101", 101), ('[ -z "$PLANTED" ] || exit 101', 0), ("true", 1)):
            line = table.AGING_FAULTS.replace(table.AGING, f"sh -c '{program}'")
            self.assertEqual(subprocess.call(["sh", "-c", line]), status, program)

    def test_names_differ(self) -> None:
        names = [step.name for step in STEPS]
        self.assertCountEqual(names, set(names))

    def test_each_path_exists(self) -> None:
        paths = {path for suite in table.SUITES.values() for path in suite.paths.split()}
        paths |= {path for step in STEPS for path in step.gate.split()}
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

    def test_ci_and_the_release_check_are_within_their_budgets(self) -> None:
        ci = table.COLD_MINUTES + runner.minutes([step for step in SHORT if step.ci])
        self.assertLessEqual(ci, table.CI_BUDGET)
        self.assertLessEqual(ci + runner.minutes([step for step in STEPS if step.release]), table.RELEASE_BUDGET)


class Package(unittest.TestCase):
    def test_no_file_edits_the_search_path_of_modules(self) -> None:
        # The brackets keep this line from matching.
        search = ["git", "grep", "--untracked", "-nIE", r"sys[.]path|PYTHON[P]ATH|addsite[d]ir", "--", ":!*.md"]
        done = subprocess.run(search, cwd=ROOT, capture_output=True, text=True, check=False)
        self.assertEqual((done.stdout, done.returncode), ("", 1), "make it a command of the package: see tests/runner/launch")

    def test_each_module_can_be_imported(self) -> None:
        names = {module.name for module in pkgutil.walk_packages([str(ROOT / "tests/suites")], "suites.")}
        # These need the client libraries in the virtual environment of scripts/test/day.
        for name in sorted(names - {"tests.etcd.day.day", "tests.etcd.day.libraries", "tests.etcd.sick_member.grpcio_clients"}):
            with self.subTest(name):
                importlib.import_module(name)

    def test_each_link_starts_its_command_from_any_directory(self) -> None:
        links = [
            file for file in FILES if (ROOT / file).is_symlink() and (ROOT / file).resolve() == ROOT / "tests/runner/launch"
        ]
        self.assertIn("scripts/test/selftest", links)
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


class Soak(unittest.TestCase):
    """Runs the scripts in a repository with a table of four steps, which exit as their variables say."""

    TABLE = """
TOOLS["tool"] = Tool(["sh", "-c", "exit ${TOOL:-0}"])
SUITES = {
    "a": Suite([], [Step("exit ${A:-0}")], paths="source"),
    "b": Suite(long=[Step("exit ${B:-0}", 5, name="one", tools=["tool"], gate="gated"),
                     Step("eval $C", name="two", release=True)]),
    "main": Suite([], [Step("exit ${M:-0}", ci=True)]),
}
"""

    def setUp(self) -> None:
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("scripts/test", "tests/common", "tests/runner"):
            shutil.copytree(ROOT / name, self.root / name, symlinks=True)
        for name in ("scripts/soak", "tests/runner/launch", "tests/__init__.py", "tests/Cargo.toml", ".gitignore"):
            shutil.copy(ROOT / name, self.root / name, follow_symlinks=False)
        with (self.root / "tests/runner/table.py").open("a") as file:
            file.write(self.TABLE)
        self.commit()

    def commit(self) -> None:
        author = "-c user.name=test -c user.email=test@example.com"
        status, text = self.shell(f"git init -q && git add . && git {author} commit -q --allow-empty -m change")
        self.assertEqual(status, 0, text)

    def shell(self, line: str) -> tuple[int, str]:
        variables = {"PATH": os.environ["PATH"], "CAIRN_BIN": sys.executable, "GIT_CONFIG_NOSYSTEM": "1"}
        done = subprocess.run(
            ["sh", "-c", line], cwd=self.root, env=variables, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr

    def check(self, line: str, status: int, ran: str) -> str:
        found, text = self.shell(line)
        names = " ".join(sorted(re.findall(r"^(\S+) +\d+ s, CPU", text, re.MULTILINE)))
        self.assertEqual((found, names), (status, ran), text)
        return text

    def test_it_reports_all_failures_and_resumes_with_their_seeds(self) -> None:
        self.assertIn(
            "Open failures: a, b.one", self.check("A=1 B=1 scripts/soak --jobs 1 --seed 7", 1, "a b.one b.two")
        )
        self.assertRegex(self.check("scripts/soak --resume", 0, "a b.one"), r"b.one +passed.*seed 7\n")
        self.assertRegex(self.check("scripts/soak --list", 0, ""), r"b.one +passed.* 0.0 days ago")

    def test_it_resumes_on_one_commit_or_on_any(self) -> None:
        self.check("scripts/soak b", 0, "b.one b.two")
        self.commit()
        self.check("scripts/soak --unpassed", 0, "a")
        self.check("scripts/soak --resume", 0, "b.one b.two")

    def test_changed_files_are_no_commit(self) -> None:
        self.check("touch new; scripts/soak", 0, "a b.one b.two")
        self.check("scripts/soak --resume", 0, "a b.one b.two")

    def test_a_skipped_step_and_one_without_its_tool_have_not_passed(self) -> None:
        self.assertRegex(self.check("A=77 TOOL=1 scripts/soak", 1, "a b.one b.two"), r"a +skipped.*\nb.one +FAILED")

    def test_rounds_repeat_a_step_until_it_fails(self) -> None:
        self.check("C='mkdir target/once' scripts/soak 600 b --without b.one", 1, "b.two b.two")

    def test_the_rotation_starts_with_the_oldest_result_even_if_that_step_is_too_long(self) -> None:
        for ran in ("a b.two", "b.one", "a b.two"):
            self.check("scripts/soak 2 --jobs 1", 0, ran)

    def test_a_release_needs_no_open_failure_of_any_commit(self) -> None:
        self.check("M=1 scripts/soak main b.one", 1, "b.one main")
        self.commit()
        self.check("M=77 scripts/soak main", 0, "main")
        self.check("scripts/soak --release", 1, "a b.two")
        self.check("scripts/soak --release --list", 1, "")
        self.check("scripts/soak main && scripts/soak --release --list", 0, "main")

    def test_a_release_accepts_no_step_that_was_left_out_or_skipped(self) -> None:
        for line, ran, lacking in (
            ("scripts/soak --release --list", "", "a b.one b.two"),
            ("scripts/soak --release --without a", "b.two", "a b.one"),
            ("scripts/soak --release", "a b.two", "b.one"),
            ("scripts/soak b.one && A=77 scripts/soak --release", "a b.one b.two", "a"),
        ):
            self.assertIn(f"Run: scripts/soak {lacking}\n", self.check(line, 1, ran))
        self.check("touch new; scripts/soak --release a", 0, "a")

    def test_a_pass_counts_until_its_subject_changes(self) -> None:
        self.check("scripts/soak", 0, "a b.one b.two")
        self.check("touch unrelated", 0, "")
        self.commit()
        shallow = "git clone -q --depth 1 file://$PWD target/copy && mkdir target/copy/target && cp -r target/soak target/copy/target"
        self.check(f"{shallow} && target/copy/scripts/soak --release --list", 0, "")
        for path, lacking in (("gated", "b.one"), ("source", "a"), ("Cargo.lock", "a b.two")):
            for change in (f"echo text > {path}", f"echo more >> {path}", f"rm {path}"):
                text = self.check(f"{change} && scripts/soak --release --list", 1, "")
                self.assertIn(f"Run: scripts/soak {lacking}\n", text)
                self.check(f"scripts/soak {lacking} && scripts/soak --release --list", 0, lacking)

    def test_new_committed_and_moved_files_select_their_suites(self) -> None:
        self.check("scripts/test/system --changed HEAD", 0, "")
        self.check("echo text > source; scripts/test/system --changed HEAD", 0, "a")
        self.commit()
        self.check("scripts/test/system --changed HEAD~", 0, "a")
        self.check("git mv source other; scripts/test/system --changed HEAD", 0, "a")
        self.check("scripts/test/system --changed origin/main", 2, "")

    def test_an_unknown_name_is_an_error(self) -> None:
        self.check("scripts/soak b.three", 2, "")

    def test_the_system_tests_are_the_short_forms(self) -> None:
        self.check("scripts/test/system", 0, "a main")
        self.check("scripts/test/system --ci", 0, "main")
        self.check("A=77 CI=true scripts/test/system", 1, "a main")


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
