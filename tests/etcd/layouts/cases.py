"""The factors of a case, the layout and the line that they give, and a choice of cases that has all pairs of their values."""

import functools
import itertools
import json
import random
import shlex
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.etcd.layouts.holdings import HOLDINGS, NO_DATA, SECRET, SOURCE, Place
from tests.etcd.layouts.sandbox import QUICK, mount, variables

CAIRNS = Path("/var/lib/cairn")
# Each text of the data directory: what it means today, and what it has meant to etcd or to an earlier release.
SPELLINGS = {
    "/var/lib/etcd": ("/var/lib/etcd", ""),
    "/srv/data": ("/srv/data", ""),
    "data/etcd": ("data/etcd", ""),
    "~/etcd": ("/home/user/etcd", "~/etcd"),
    '"/srv/etcd"': ("/srv/etcd", '"/srv/etcd"'),
    "/srv/link/../etcd": ("/srv/etcd", "/mnt/etcd"),
    "": ("default.etcd", ""),
}
# The working directories of the images that Cairn's can replace.
IMAGES = {"etcd's image": "/var/lib/etcd", "etcd's old image": "/", "Bitnami's image": "/opt/bitnami/etcd"}
OTHERS = ["literal text", "dropped argument", *IMAGES, "Bitnami's data", "unrelated"]
VOLUMES = ["no volume", "Cairn's volume", "volume above subject", "volume above rival", "volume at subject"]


class Case(NamedTuple):
    """A layout has two places of interest: the one that the line names, and another that the line can mean."""

    # How the data directory is given, and its text.
    source: str = "nothing"
    spelling: str = ""
    # The volumes of a container, and its ETCD_START_FROM_SNAPSHOT.
    image: str = "no image"
    from_snapshot: str = "no"
    # The other place, after "at" if the subject is there, or after "not at" if the rival is.
    spot: str = "not at unrelated"
    # What the two hold, and what all further places hold.
    subject: str = "absent"
    rival: str = "absent"
    rest: str = "absent"
    # Where the subject has its WAL, and which of its directories is a link.
    wal: str = "inside"
    link: str = "none"

    def __str__(self) -> str:
        return json.dumps(self)

    @property
    def cwd(self) -> Path:
        return Path("/home/user/work") if self.image == "no image" else CAIRNS

    @property
    def is_replica(self) -> bool:
        return self.subject.startswith("replica")

    @property
    def places_with_data(self) -> int:
        return sum(holding not in NO_DATA for holding in (self.subject, self.rival))

    @property
    def may_be_misread(self) -> bool:
        return "dropped argument" in self.others() or self.wal == "dropped flag" or ".." in self.spelling

    def others(self) -> dict[str, Path]:
        today, literal = SPELLINGS[self.spelling]
        found = {"literal text": self.cwd / literal} if literal else {}
        if self.source == "first argument" and self.spelling.endswith("/etcd"):
            found["dropped argument"] = self.cwd / "default.etcd"
        elif self.spelling:
            found["unrelated"] = self.cwd / "default.etcd"
        else:
            found["unrelated"] = self.cwd / "other.etcd"
        if self.image != "no image" and not today.startswith("/"):
            found |= {name: Path(base, today) for name, base in IMAGES.items()}
        if self.image != "no image" and self.source in ("nothing", "variable"):
            found["Bitnami's data"] = Path("/bitnami/etcd/data")
        return found

    def places(self) -> list[tuple[Path, str]]:
        """Each place with its holding: the subject's, the rival's, and the rest."""
        others = self.others()
        two = [self.cwd / SPELLINGS[self.spelling][0], others.pop(self.spot.partition("at ")[2])]
        subject, rival = two if self.spot.startswith("not") else reversed(two)
        return [(subject, self.subject), (rival, self.rival), *((path, self.rest) for path in others.values())]

    def is_line_possible(self) -> bool:
        return (
            (self.source == "nothing") == (not self.spelling)
            and self.spot.partition("at ")[2] in self.others()
            and (self.image != "no image" or self.from_snapshot == "no")
        )

    def is_possible(self) -> bool:
        is_missing = self.subject == "absent" or self.subject.startswith("restore beside")
        is_restore = self.subject.startswith("restore ")
        return not (
            ("WAL moved" in self.subject or "WAL changed" in self.subject) and self.wal in ("inside", "dropped flag")
            or self.wal == "dropped flag" and self.source in ("first argument", "first two arguments", "file")
            or self.wal == "link" and (is_restore or self.subject in NO_DATA)
            or self.link == "member" and (is_restore or self.subject in ("absent", "empty") or "copied" in self.subject)
            or self.image == "volume at subject" and (is_missing or self.link == "data directory")
            or self.link == "data directory" and is_missing
        )  # fmt: skip

    def line(self) -> tuple[list[str], dict[str, str], dict[str, str | int | bool]]:
        """The arguments, the variables, and the keys of the configuration file."""
        settings = dict(QUICK)
        if self.is_replica:
            settings["replica-of"] = SOURCE
        if self.subject.startswith("repair"):
            settings["auto-repair"] = True
        if self.source in ("variable", "file"):
            settings["data-dir"] = self.spelling
        wal = {"flag": "/wal/log", "relative flag": "log", "dropped flag": "/wal/etcd"}.get(self.wal)
        environment = {} if self.image == "no image" else {"CAIRN_IMAGE": "1"}
        if self.is_replica or "promoted" in self.subject:
            environment |= SECRET
        if self.from_snapshot == "yes":
            environment["ETCD_START_FROM_SNAPSHOT"] = "yes"
        if self.source == "file":
            return ["--config-file=/etc/cairn.yml"], environment, settings | ({"wal-dir": wal} if wal else {})
        data = {
            "first argument": [f"--data-dir={self.spelling}"],
            "first two arguments": ["--data-dir", self.spelling],
            "later argument": ["--name=default", f"--data-dir={self.spelling}"],
        }.get(self.source, [])
        flag = [f"--wal-dir={wal}"] if wal else []
        return flag + data if self.wal == "dropped flag" else data + flag, environment | variables(settings), {}

    def volumes(self) -> list[Path]:
        (subject, _), (rival, _), *_ = self.places()
        above = {"volume above subject": subject.parent, "volume above rival": rival.parent}
        further = {**above, "volume at subject": subject}.get(self.image, CAIRNS)
        return [] if self.image in ("no image", "no volume") else sorted({CAIRNS, further} - {Path("/")})

    def separate_wal(self) -> Path | None:
        if self.wal == "relative flag":
            images = IMAGES | {"Bitnami's data": IMAGES["Bitnami's image"]}
            return Path(images.get(self.spot.removeprefix("at "), self.cwd), "log")
        return Path("/wal/log") if self.wal in ("flag", "link") else None

    def build(self) -> None:
        """Runs in a sandbox."""
        for volume in self.volumes():
            mount("tmpfs", volume, "tmpfs")
        for path in (self.cwd, Path("/srv"), Path("/mnt/deep"), Path("/wal"), Path("/disk")):
            path.mkdir(parents=True, exist_ok=True)
        Path("/srv/link").symlink_to("/mnt/deep")
        if file := self.line()[2]:
            Path("/etc/cairn.yml").write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in file.items()))
        (root, _), *others = self.places()
        if self.link == "data directory":
            root.parent.mkdir(parents=True, exist_ok=True)
            Path("/disk/data").mkdir()
            root.symlink_to("/disk/data")
        HOLDINGS[self.subject](Place(root, "subject", self.separate_wal(), self.wal == "link"))
        if self.link == "member":
            # A replacement renames the link, and makes a directory in its place.
            renamed = ".cairn-taking-over" if "exchanged" in self.subject else "*.aside"
            old = next(itertools.chain(root.glob(renamed), root.glob("member-damaged-*")), root / "member")
            shutil.move(old, "/disk/member")
            old.symlink_to("/disk/member")
        for path, holding in others:
            HOLDINGS[holding](Place(path, "rival"))

    def described(self) -> str:
        arguments, environment, file = self.line()
        words = [f"{name}={shlex.quote(value)}" for name, value in environment.items() if name not in variables(QUICK)]
        keys = [f"{key}: {json.dumps(value)}" for key, value in file.items() if key not in QUICK]
        (root, _), *others = self.places()
        details = [f"WAL in {wal}" + " by a link" * (self.wal == "link")] if (wal := self.separate_wal()) else []
        details += [f"{self.link} is a link"] * (self.link != "none")
        layout = [f"{root} = {self.subject}" + f" ({', '.join(details)})" * bool(details)]
        layout += [f"{path} = {holding}" for path, holding in others if holding != "absent"]
        layout += [f"a volume at {path}" for path in self.volumes()]
        line = " ".join([f"cd {self.cwd};", *words, "cairn", shlex.join(arguments)])
        return f"layout: {'; '.join(layout)}\nline:   {line}{f'  # {keys}' if keys else ''}\ncase:   {self}"


# The factors of `is_line_possible`, and the others. A repeated value is drawn more often.
LINE: Mapping[str, Sequence[str]] = {
    "source": ["nothing", "first argument", "first two arguments", "later argument", "variable", "file"],
    "spelling": list(SPELLINGS),
    "image": ["no image"] * 5 + VOLUMES,
    "from_snapshot": ["no", "no", "yes"],
    "spot": [f"{where} {other}" for other in OTHERS for where in ("at", "not at")],
}
LAYOUT: Mapping[str, Sequence[str]] = {
    "subject": list(HOLDINGS),
    "rival": ["absent", *NO_DATA, "released", "marked", "etcd", "restored", "restore within: built"],
    "rest": ["absent"] * 6 + NO_DATA,
    "wal": ["inside", "inside", "flag", "relative flag", "dropped flag", "link"],
    "link": ["none", "none", "none", "data directory", "member"],
}
Pair = tuple[tuple[str, str], tuple[str, str]]


def pairs(case: Case) -> set[Pair]:
    return set(itertools.combinations(zip(Case._fields, case, strict=True), 2))


@functools.cache
def lines(given: frozenset[tuple[str, str]]) -> list[Case]:
    """The possible lines with these values."""
    if given:
        return [line for line in lines(frozenset()) if all(getattr(line, name) == value for name, value in given)]
    return list(filter(Case.is_line_possible, itertools.starmap(Case, itertools.product(*LINE.values()))))


def draws(chance: random.Random, given: Mapping[str, str], attempts: int) -> Iterable[Case]:
    """Random possible cases with these values."""
    fitting = lines(frozenset(item for item in given.items() if item[0] in LINE))
    for _ in range(attempts if fitting else 0):
        layout = [given.get(name) or chance.choice(values) for name, values in LAYOUT.items()]
        if (case := Case(*chance.choice(fitting)[: len(LINE)], *layout)).is_possible():
            yield case


def covering(chance: random.Random, given: Mapping[str, str]) -> list[Case]:
    """Cases with these values that have every possible pair of the values of the other factors."""
    factors = {name: dict.fromkeys(values) for name, values in {**LINE, **LAYOUT}.items() if name not in given}
    wanted = [
        ((one, first), (other, second))
        for one, other in itertools.combinations(factors, 2)
        for first, second in itertools.product(factors[one], factors[other])
    ]
    chance.shuffle(wanted)
    # The pairs of the factors with the most values need a case each, and the others fit into those.
    wanted.sort(key=lambda pair: -len(factors[pair[0][0]]) * len(factors[pair[1][0]]))
    cases: list[Case] = []
    covered: set[Pair] = set()
    for pair in wanted:
        if pair not in covered and (some := list(itertools.islice(draws(chance, {**given, **dict(pair)}, 1000), 20))):
            cases.append(max(some, key=lambda case: len(pairs(case) - covered)))
            covered |= pairs(cases[-1])
    return cases


def choose(seed: int, count: int | None) -> list[Case]:
    """All pairs, and since most places are those of an image, all pairs without one. `count` omits cases or adds random ones."""
    chance = random.Random(seed)
    cases = covering(chance, {}) + covering(chance, {"image": "no image"})
    chance.shuffle(cases)
    cases = list(dict.fromkeys([*cases, *draws(chance, {}, 5 * (count or 0))]))
    return cases[:count]
