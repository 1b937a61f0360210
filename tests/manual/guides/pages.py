"""The blocks of the guides, and the account of which have been executed."""

import dataclasses
import pathlib
import re

ROOT = pathlib.Path(__file__).resolve().parents[3]


@dataclasses.dataclass
class Block:
    """A fenced block: commands, or the text of a file."""

    place: str
    heading: str
    text: str
    is_executed: bool = False

    def commands(self) -> list[str]:
        """Indented lines and the end of a loop continue a command."""
        return re.split(r"\n(?! |done)", self.text.strip())


class Page:
    def __init__(self, path: str) -> None:
        self.path = path
        self.blocks: list[Block] = []
        text = (ROOT / path).read_text()
        heading = ""
        for found in re.finditer(r"^#+ ([^\n]*)|^ *```[^\n]*\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL):
            if found[1]:
                heading = found[1]
            else:
                line = text.count("\n", 0, found.start()) + 1
                self.blocks.append(Block(f"{path}:{line}", heading, found[2]))

    def block(self, heading: str, part: str = "") -> Block:
        """The only block that contains `part`, below a heading that begins so."""
        found = [block for block in self.blocks if block.heading.startswith(heading) and part in block.text]
        if len(found) != 1:
            raise LookupError(f"{self.path} has {len(found)} blocks with `{part}` below `{heading}`")
        return found[0]


# tests/manual/main.rs replays the pages that are not named here.
GUIDES = [
    PRODUCTION := Page("docs/production.md"),
    CHANGE := Page("docs/change.md"),
    CONFIGURATION := Page("docs/configuration-file.md"),
    DOCKER := Page("docs/docker.md"),
    GROW := Page("docs/grow.md"),
    ADD_TLS := Page("docs/add-tls.md"),
    REVOKE := Page("docs/revoke.md"),
    RESCUE := Page("docs/rescue.md"),
    ERASE := Page("docs/erase-a-secret.md"),
    RESET := Page("docs/reset-root-password.md"),
    MIGRATE := Page("docs/migrate-from-etcd.md"),
    UPGRADE := Page("docs/upgrade.md"),
]
# It also replays this one, except for the block that needs a service.
REPLACE_A_DISK = Page("docs/replace-a-disk.md").block("With `--join`")

CANNOT_RUN = {
    PRODUCTION.block("Apply", "scripts/package").place: "builds the server; the suite runs it with --binary",
    DOCKER.block("Run in", "scripts/package").place: "builds the server; the suite runs it with --binary",
    MIGRATE.block("RKE2").place: "needs RKE2",
    UPGRADE.block("With Helm").place: "needs kubelets; scripts/test/kubeadm upgrades and rolls back",
    MIGRATE.block("Roll back", "kubernetes").place: "needs a kubelet; scripts/test/kubeadm executes it",
}


def part_of(block: Block) -> str:
    """The part of the suite that must execute it."""
    if block in DOCKER.blocks:
        return "docker"
    is_of_init = block.heading in ("Init", "Apply", "Check", "Connect an application", "Install", "Copy", "Start")
    is_applied = block in PRODUCTION.blocks and is_of_init or "cairn apply" in block.text
    return "apply" if is_applied or block in CHANGE.blocks + REVOKE.blocks else "rest"


def unaccounted(part: str | None) -> list[Block]:
    """The blocks that have not been executed, and are not listed with a reason."""
    blocks = [REPLACE_A_DISK, *(block for page in GUIDES for block in page.blocks)]
    if part:
        blocks = [block for block in blocks if part_of(block) == part]
    return [block for block in blocks if not block.is_executed and block.place not in CANNOT_RUN]
