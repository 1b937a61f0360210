"""The blocks of the guides, and the account of which have been executed."""

import dataclasses
import pathlib
import re

ROOT = pathlib.Path(__file__).resolve().parents[3]
OWN_MACHINE = "your own machine"
WHERE = rf"\b[Oo]n\s\[?({OWN_MACHINE}|10\.0\.0\.\d|a member|one member|the survivor|that|each|every)"


@dataclasses.dataclass
class Block:
    """A fenced block: commands, or the text of a file."""

    place: str
    heading: str
    text: str
    # The machine that the paragraph above names. Only blocks for the cluster of `cairn init` have it, and they show their output.
    where: str = ""
    is_executed: bool = False

    def steps(self) -> list[tuple[str, str]]:
        """Each command, with the output that the page shows for it."""
        if self.text.startswith("$ "):
            return re.findall(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", self.text, re.MULTILINE)
        # Indented lines and the end of a loop continue a command.
        return [(command, "") for command in re.split(r"\n(?! |done)", self.text.strip())]

    def commands(self) -> list[str]:
        return [command for command, _ in self.steps()]


class Page:
    def __init__(self, path: str, is_of_init: bool = True) -> None:
        """A page is about the cluster of `cairn init` up to the heading "Other setups"."""
        self.path = path
        self.blocks: list[Block] = []
        text = (ROOT / path).read_text()
        heading = ""
        for found in re.finditer(r"^#+ ([^\n]*)|^ *```[^\n]*\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL):
            if found[1]:
                heading = found[1]
                is_of_init &= heading != "Other setups"
                continue
            above = text[: found.start()]
            block = Block(f"{path}:{len(above.splitlines()) + 1}", heading, found[2])
            if is_of_init:
                machines = re.findall(WHERE, above.rstrip().rpartition("\n\n")[2])
                if not machines:
                    raise LookupError(f"{block.place}: the paragraph above does not say where the block runs")
                block.where = machines[-1]
            self.blocks.append(block)

    def block(self, heading: str, part: str = "") -> Block:
        """The only block that contains `part`, below a heading that begins so."""
        found = [block for block in self.blocks if block.heading.startswith(heading) and part in block.text]
        if len(found) != 1:
            raise LookupError(f"{self.path} has {len(found)} blocks with `{part}` below `{heading}`")
        return found[0]


# tests/manual/main.rs replays the pages that are not named here.
GUIDES = [
    PRODUCTION := Page("docs/production.md"),
    INSPECT := Page("docs/inspect.md"),
    BACKUP := Page("docs/backup.md"),
    CHANGE := Page("docs/change.md"),
    UPGRADE := Page("docs/upgrade.md"),
    TROUBLESHOOTING := Page("docs/troubleshooting.md"),
    RECOVER := Page("docs/recover.md"),
    UNDO := Page("docs/undo.md"),
    REVOKE := Page("docs/revoke.md"),
    ERASE := Page("docs/erase-a-secret.md"),
    SECURITY := Page("docs/security.md"),
    REPLICAS := Page("docs/replicas.md"),
    TENANTS := Page("docs/tenants.md"),
    BY_HAND := Page("docs/by-hand.md", is_of_init=False),
    DOCKER := Page("docs/docker.md", is_of_init=False),
    MIGRATE := Page("docs/migrate-from-etcd.md", is_of_init=False),
]

CANNOT_RUN = {
    DOCKER.block("Run in", "scripts/package").place: "builds the server; the suite runs it with --binary",
    MIGRATE.block("RKE2").place: "needs RKE2",
    MIGRATE.block("Roll back", "kubernetes").place: "needs a kubelet; scripts/test/kubeadm executes it",
}


def part_of(block: Block) -> str:
    """The part of the suite that must execute it."""
    if block in DOCKER.blocks:
        return "docker"
    if block.where and block in PRODUCTION.blocks + CHANGE.blocks + UPGRADE.blocks + REVOKE.blocks + REPLICAS.blocks:
        return "apply"
    headings = ["Install", "Copy", "Start", "One disk is lost", "One machine is lost"]
    headings += ["All machines get new addresses", "The old machines return"]
    return "apply" if block.heading in headings and block in BY_HAND.blocks + RECOVER.blocks else "rest"


def unaccounted(part: str | None) -> list[Block]:
    """The blocks that have not been executed, and are not listed with a reason."""
    blocks = [block for page in GUIDES for block in page.blocks if part in (None, part_of(block))]
    return [block for block in blocks if not block.is_executed and block.place not in CANNOT_RUN]
