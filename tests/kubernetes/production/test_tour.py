"""Compares tour.py with the generated reference of the commands, and with the source of the console."""

import re
import unittest

from tests.common.suite import ROOT
from tests.kubernetes.production import tour

CONSOLE = ROOT / "crates/member/web/console"


class Coverage(unittest.TestCase):
    def test_each_command_runs_or_has_a_reason_not_to(self) -> None:
        commands = re.findall(r"^## cairn (.+)", (ROOT / "docs/reference/commands.md").read_text(), re.MULTILINE)
        lines = tour.READS + tour.DATED + tour.OTHERS + tour.OFFLINE
        absent = {name for name in commands if not any(f"{line} ".startswith(f"{name} ") for line in lines)}
        self.assertEqual(absent, {name for names in tour.LEFT_OUT.values() for name in names})

    def test_each_screen_is_shown(self) -> None:
        (screens,) = re.findall(r"const SCREENS = \{([^}]*)\}", (CONSOLE / "main.js").read_text())
        self.assertEqual(set(re.findall(r"\w+", screens)), set(tour.SCREENS))

    def test_each_read_of_the_console_is_sent(self) -> None:
        paths = {path for file in CONSOLE.glob("*.js") for path in re.findall(r"\bcall\(\s*'(.+?)'", file.read_text())}
        sent = {path for requests in [tour.FRAME, *tour.SCREENS.values()] for path, _ in requests}
        self.assertEqual(paths - {"kv/txn", "lease/grant", "lease/revoke"}, sent)
