"""Measures Cairn beside etcd and t4, and rewrites the main tables of benches/results.md. Run it on an idle machine.

Each load is written as soon as it is measured. If one fails, its cells say so, the others still run, and the exit code
is 1.
"""

import argparse
import collections
import dataclasses
import functools
import json
import math
import os
import pathlib
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from tests.common.suite import ROOT

PAGE = ROOT / "benches/results.md"
SERVERS = ["etcd", "cairn"]


@dataclasses.dataclass
class Measure:
    title: str
    # The name in the driver's JSON, and the conversion to the unit of the title.
    key: str = ""
    convert: Callable[[float], float] = float
    more_is_better: bool = False
    # The driver gives up at this value.
    limit: float = math.inf


# The rounds of each reference, and those of Cairn. A server that has failed has no rounds, and one that cannot take part has None.
Result = tuple[Measure, list[list[float] | None], list[float]]
Load = Callable[[argparse.Namespace, str], list[Result]]

PAGES, REQUESTS, EVENTS = (
    Measure(f"{unit} per CPU second", "operations_per_cpu_second", more_is_better=True)
    for unit in ("Pages", "Requests", "Events")
)
CPU = Measure("CPU time per update, ms", "operations_per_cpu_second", lambda rate: 1e3 / rate)
P50 = Measure("Median latency, ms", "p50_seconds", lambda seconds: seconds * 1e3)
P99 = Measure("p99 latency, ms", "p99_seconds", lambda seconds: seconds * 1e3)
MEMORY = Measure("Peak memory, MB", "peak_rss_bytes", lambda size: size / 1e6)
JOINING = Measure("Time until it votes, s", "work_seconds")
TIME = Measure("Time, s", "work_seconds")
TENFOLD = Measure("CPU time, relative to a tenth of the keys", "cpu_with_ten_times_the_keys")
PER_KEY = Measure("CPU time per key, µs", "operations_per_cpu_second", lambda rate: 1e6 / rate)


def tables(gigabytes: float) -> dict[str, list[tuple[str, str, Load]]]:
    """The name, the description and the function of each load, by the heading of its table."""

    def row(flags: str, *measures: Measure) -> Load:
        return functools.partial(compare, ["etcd"], flags.split(), measures)

    def with_t4(flags: str, *measures: Measure) -> Load:
        """A row of a table that has a column for t4."""
        return functools.partial(compare, ["etcd", "t4"], flags.split(), measures)

    one, three = "--warmup=1 --seconds=3", "--warmup=1 --seconds=3 --members=3"
    steady, far = "--warmup=1 --seconds=10 --members=3", f"{three} --round-trip=40ms"
    # etcd adds no member until the others have been connected for five seconds.
    joining = f"--warmup=6 --seconds=1 --members=3 --gigabytes={gigabytes}"
    return {
        "Objects of 10 kB": [
            ("pages-50mb", "Lists from 50 MB", with_t4(one, PAGES)),
            ("pages-300mb", "Lists from 300 MB", with_t4(one, PAGES)),
            ("pages-updated", "Lists from 300 MB, written in random order", with_t4(one, PAGES)),
            ("pages-zstd", "Lists from 300 MB, which Cairn compresses", with_t4(one, PAGES)),
            ("get-10k", "Random gets from 300 MB", with_t4(one, REQUESTS)),
            ("txn-10k", "Updates", with_t4(one, REQUESTS)),
            ("watch-pods", "Puts of 20 kB with three watchers", with_t4(one, EVENTS)),
        ],
        "Steady updates": [
            ("update-100", "100 updates per second", row(steady, CPU, P99, MEMORY)),
            ("update-500", "500 updates per second", row(steady, CPU, P99, MEMORY)),
        ],
        "New member": [("new-member", f"A new member for {gigabytes:g} GB", row(joining, JOINING))],
        "Small requests": [
            ("get-1000", "Gets", with_t4(one, REQUESTS)),
            ("put-1", "Puts of one client", with_t4(one, REQUESTS)),
            ("put-1000", "Puts", with_t4(one, REQUESTS)),
            ("put-1000", "Puts on three members", with_t4(three, REQUESTS, MEMORY)),
            ("put-rate-1000", "2,000 puts per second", with_t4(one, MEMORY)),
        ],
        "Unusual data": [
            ("last-key", "The last of 100,000 keys", row("--seconds=1", TENFOLD)),
            ("leased-put", "A user's put on a lease with 100,000 keys", row("--seconds=1", TENFOLD)),
            ("long-keys-put", "Puts of long keys", row("", PER_KEY)),
            ("long-keys-compact", "Their deletion and compaction", row("", PER_KEY)),
            ("hash-10k", "A hash of 200 MB on busy cores", row("--seconds=2", TIME)),
        ],
        "Distance": [
            ("get-1-follower", "A get at a follower", row(far, P50)),
            ("put-1-follower", "A put at a follower", row(far, P50)),
            ("catch-up", "A replica catches up", row("--members=1 --round-trip=80ms --bandwidth=1000Mbit", TIME)),
        ],
        "Overload": [
            ("lists", "10 lists of all data at once", overload),
            ("large-puts", "1,000 puts of 1 MB at once", overload),
        ],
    }


def main() -> None:
    options, failed = parse(), False
    for heading, loads in tables(options.gigabytes).items():
        labels = [f"{description} (`{name}`)" for name, description, _ in loads]
        for label, (name, _, load) in zip(labels, loads, strict=True):
            if options.names and not {name, anchor(heading)} & set(options.names):
                continue
            began = time.monotonic()
            try:
                results = load(options, name)
            except (OSError, RuntimeError, LookupError, ValueError, subprocess.SubprocessError) as error:
                print(f"{name}: {error!r}", file=sys.stderr)
                results = [(Measure(""), [[]], [])]
            failed |= any([] in [*references, ours] for _, references, ours in results)
            lines = "".join(f"| {label} | {' | '.join(cells(*result))} |\n" for result in results)
            print(f"{lines}{name} took {time.monotonic() - began:.0f} s", flush=True)
            before, old, after = split(options.page, heading)
            kept = {each: "".join(line for line in old if line.startswith(f"| {each} |")) for each in labels}
            options.page.write_text(before + "".join((kept | {label: lines}).values()) + after)
    sys.exit(failed)


def parse() -> argparse.Namespace:
    names = {anchor(heading): dict.fromkeys(name for name, _, _ in loads) for heading, loads in tables(1).items()}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.epilog = "tables and their loads:" + "".join(f"\n  {table:25}{' '.join(names[table])}" for table in names)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a table or a load [default: all]")
    parser.add_argument("--cairn", default=ROOT / "target/release/cairn", help="[default: target/release/cairn]")
    parser.add_argument("--etcd", help="[default: in CAIRN_ETCD_BIN_DIR, else it is installed]")
    parser.add_argument("--t4", help="[default: it is installed]")
    parser.add_argument("--driver", help="the binary of `cargo measure` [default: it is built]")
    parser.add_argument("--gigabytes", type=float, default=1, help="the data of `new-member` [default: 1]")
    parser.add_argument("--page", type=pathlib.Path, default=PAGE, help="[default: benches/results.md]")
    parser.add_argument("--quick", action="store_true", help="one round of one second, to test on a copy of the page")
    options = parser.parse_args()
    if unknown := set(options.names).difference(names, *names.values()):
        parser.error(f"there is no table or load {min(unknown)}; --help lists them")
    if options.quick and options.page.resolve() == PAGE:
        parser.error("--quick gives no figures to publish: name a copy with --page")
    for path in (options.cairn, options.etcd, options.t4, options.driver, options.page):
        if path and not os.path.isfile(path):
            parser.error(f"{path} does not exist")
    for heading in tables(1):
        split(options.page, heading)
    if not options.etcd:
        options.etcd = f"{os.environ.get('CAIRN_ETCD_BIN_DIR') or run(ROOT / 'scripts/install/etcd').strip()}/etcd"
    if not options.driver:
        subprocess.run(["cargo", "measure", "rows"], cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
        options.driver = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release/examples/benches"
    options.rounds = 1 if options.quick else 3
    return options


def anchor(heading: str) -> str:
    return heading.lower().replace(" ", "-")


def split(page: pathlib.Path, heading: str) -> tuple[str, list[str], str]:
    """The text before the rows of a section's table, those rows, and the rest."""
    text = page.read_text()
    if not (found := re.search(rf"\n## {heading}\n(?:(?!#).*\n)*?\|---.*\n((?:\|.*\n)*)", text)):
        sys.exit(f'{page} has no table under "{heading}"')
    return text[: found.start(1)], found[1].splitlines(keepends=True), text[found.end() :]


def cells(measure: Measure, references: list[list[float] | None], ours: list[float]) -> list[str]:
    """Compares Cairn with the best reference. Rounds before it divides, so that the ratio follows from the printed medians."""

    def rounded(value: float) -> float:
        return measure.limit if value >= measure.limit else min(float(f"{value:.3g}"), measure.limit)

    def show(ratio: float) -> str:
        return f"{ratio:.2f}" if ratio >= 0.1 else f"{ratio:.3f}"

    def cell(values: list[float] | None) -> str:
        if not values:
            return "" if values is None else "failed"
        median = statistics.median(map(rounded, values))
        return f"{'over ' * (median >= measure.limit)}{median:,g}"

    shown = [cell(values) for values in (*references, ours)]
    rivals = [list(map(rounded, values)) for values in references if values is not None]
    if not (ours and all(values and all(values) for values in rivals)):
        return [measure.title, *shown, "", ""]
    theirs = (max if measure.more_is_better else min)(rivals, key=statistics.median)
    ours = list(map(rounded, ours))
    ratio = show(statistics.median(ours) / statistics.median(theirs))
    ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
    is_worse = float(ratio) < 1 if measure.more_is_better else float(ratio) > 1
    return [measure.title, *shown, f"**{ratio}**" if is_worse else ratio, f"{show(min(ratios))} to {show(max(ratios))}"]


def run(*command: str | pathlib.Path) -> str:
    # `timeout` sends SIGTERM, on which the driver stops its servers.
    return subprocess.check_output(["timeout", "--foreground", "10m", *command], text=True)


def drive(options: argparse.Namespace, *arguments: str) -> str:
    if options.quick:
        arguments = tuple(re.sub(r"--seconds=\d+", "--seconds=1", argument) for argument in arguments)
    return run(options.driver, *arguments, f"--etcd={options.etcd}", f"--cairn={options.cairn}")


def turns(names: list[str], rounds: int) -> Iterator[str]:
    """The order is reversed from round to round, as in the driver."""
    for number in range(rounds):
        yield from reversed(names) if number % 2 else names


def compare(
    rivals: list[str], flags: list[str], measures: tuple[Measure, ...], options: argparse.Namespace, name: str
) -> list[Result]:
    if "t4" in rivals:
        flags = [*flags, f"--t4={options.t4 or run(ROOT / 'scripts/install/t4').strip()}"]
    report = drive(options, "compare", f"--rows={name}", f"--rounds={options.rounds}", "--json=-", *flags)
    results = json.loads(report)["rows"][0]["results"]
    for server, result in results.items():
        if result["failure"]:
            print(f"{name}, {server}: {result['failure']}", file=sys.stderr)
            result["rounds"] = []

    def values(measure: Measure, server: str) -> list[float]:
        return [measure.convert(sample[measure.key]) for sample in results[server]["rounds"]]

    return [
        (measure, [values(measure, rival) if rival in results else None for rival in rivals], values(measure, "cairn"))
        for measure in measures
    ]


def overload(options: argparse.Namespace, name: str) -> list[Result]:
    """The driver has neither rounds nor JSON for these loads, so this reads its table."""
    rows = collections.defaultdict(list)
    for server in turns(SERVERS, options.rounds):
        report = drive(options, "overload", f"--loads={name}", f"--only={server}", "--seconds=6")
        titles, _, row = ([cell.strip() for cell in line.split("|")] for line in report.splitlines()[:3])
        rows[server].append(dict(zip(titles, row, strict=True)))
    memory, p99 = Measure("Peak memory, MiB", limit=4096), Measure("Bystander's p99, ms", limit=3000)

    def values(measure: Measure, server: str) -> list[float]:
        if not all(row[memory.title] for row in rows[server]):
            return []
        return [float(row[measure.title]) if row[measure.title].isdigit() else measure.limit for row in rows[server]]

    return [(measure, [values(measure, "etcd")], values(measure, "cairn")) for measure in (memory, p99)]
