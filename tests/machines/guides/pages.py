"""The blocks of the guides, and the account of which have been executed."""

import dataclasses
import re

from tests.common.suite import ROOT

WORKSTATION = "your workstation"
WHERE = rf"\b[Oo]n\s\[?({WORKSTATION}|10\.0\.0\.\d|a member|one member|the survivor|that|each|every)"
ANY_HEADING = ""
# The machines reach no bucket, so their share takes its place. The suite `backups` tests buckets.
BUCKET, SHARE = "s3://bucket(/etcd)?", "file:///srv/backups"


@dataclasses.dataclass
class Block:
    """A fenced block: commands, or the text of a file."""

    place: str
    heading: str
    text: str
    # The machine that the paragraph above names, or else the workstation. Empty if the block is exempt.
    where: str = ""
    is_executed: bool = False
    # The block of the page, if this is a copy with other names.
    original: "Block | None" = None

    def mark_executed(self) -> None:
        (self.original or self).is_executed = True

    def replace(self, pattern: str, text: str) -> "Block":
        """The block as a reader with other names or IDs types it."""
        return dataclasses.replace(self, text=re.sub(pattern, text, self.text), original=self.original or self)

    def for_cairn_service(self) -> "Block":
        """The block with the names of `cairn.service`."""
        block = self.replace("/var/lib/etcd/default", "/var/lib/cairn")
        return block.replace("/etc/default/etcd", "/etc/cairn/cairn.env").replace(r"\betcd\b", "cairn")

    def shows_output(self) -> bool:
        return self.text.startswith("$ ")

    def steps(self) -> list[tuple[str, str]]:
        """Each command, with the output that the page shows for it."""
        if self.shows_output():
            return re.findall(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", self.text, re.MULTILINE)
        # Indented lines and the end of a loop continue a command.
        return [(command, "") for command in re.split(r"\n(?! |done)", self.text.strip())]

    def commands(self) -> list[str]:
        return [command for command, _ in self.steps()]


class Page:
    def __init__(self, path: str, *exempt: str) -> None:
        """Each block must run where the page says, and print what it shows, except below the headings that begin as in `exempt`."""
        self.path = path
        self.blocks: list[Block] = []
        text = (ROOT / path).read_text()
        # The headings above the current line, by their level.
        headings: dict[int, str] = {}
        for found in re.finditer(r"^(#+) ([^\n]*)|^ *```[^\n]*\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL):
            if found[1]:
                headings = {level: name for level, name in headings.items() if level < len(found[1])}
                headings[len(found[1])] = found[2]
                continue
            # As in the replay of the manual, a block of `text` is only an illustration.
            if found[0].lstrip().startswith("```text"):
                continue
            above = text[: found.start()]
            place = f"{path}:{len(above.splitlines()) + 1}"
            block = Block(place, headings[max(headings)], re.sub(BUCKET, SHARE, found[3]))
            if not any(name.startswith(exempt) for name in headings.values()):
                machines = re.findall(WHERE, above.rstrip().rpartition("\n\n")[2])
                block.where = machines[-1] if machines else WORKSTATION
            self.blocks.append(block)

    def below(self, heading: str) -> list[Block]:
        """The blocks below a heading that begins so."""
        found = [block for block in self.blocks if block.heading.startswith(heading)]
        if not found:
            raise LookupError(f"{self.path} has no block below `{heading}`")
        return found

    def block(self, heading: str, part: str = "") -> Block:
        """The only such block that contains `part`."""
        found = [block for block in self.below(heading) if part in block.text]
        if len(found) != 1:
            raise LookupError(f"{self.path} has {len(found)} blocks with `{part}` below `{heading}`")
        return found[0]


# tests/repository/manual/main.rs replays the pages that are not named here.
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
    SECURITY := Page("docs/security.md", "Enable authentication", "Reset the root password"),
    REPLICAS := Page("docs/replicas.md"),
    TENANTS := Page("docs/tenants.md"),
    BY_HAND := Page("docs/by-hand.md", ANY_HEADING),
    DOCKER := Page("docs/docker.md", ANY_HEADING),
    MIGRATE := Page("docs/migrate-from-etcd.md", ANY_HEADING),
]

CANNOT_RUN = {
    DOCKER.block("Run in", "scripts/package").place: "builds the server; the suite runs it with --binary",
    MIGRATE.block("RKE2").place: "needs RKE2",
    MIGRATE.block("Roll back", "kubernetes").place: "needs a kubelet; the suite `kubeadm` executes it",
}


def part_of(block: Block) -> str:
    """The part of the suite that must execute it."""
    if block in DOCKER.blocks:
        return "docker"
    if block in PRODUCTION.blocks:
        in_rest = "backup.key" in block.text or block.heading.startswith(("The cluster folder", "Grow"))
        return "rest" if in_rest else "apply"
    if block in RECOVER.blocks:
        headings = ("Rejoin with `cairn apply`", "One machine is lost", "All machines get", "The old machines")
        return "apply" if block.heading.startswith(headings) or "init 10.0.0.4" in block.text else "rest"
    return "apply" if block in BY_HAND.blocks and block.heading in ("Install", "Without `cairn apply`") else "rest"


def unaccounted(part: str | None) -> list[Block]:
    """The blocks that have not been executed, and are not listed with a reason."""
    blocks = [block for page in GUIDES for block in page.blocks if part in (None, part_of(block))]
    return [block for block in blocks if not block.is_executed and block.place not in CANNOT_RUN]
