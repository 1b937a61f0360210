"""Executes the blocks of the guides as they are written. Each block must be executed, or be listed with a reason. Most blocks
must also run where their page says, and print what the page shows.

Machines are containers with Debian and the guides' addresses, and keep their files in memory. systemd, sshd, sudo, apt,
etcd, Prometheus, Docker and Compose are real; etcd's package and images have stand-ins. The earlier packages have the
binary in CAIRN_RELEASED_BIN, or else the tested one, and their .deb has a lower version.
"""

import argparse
import concurrent.futures
import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator

from tests.common.suite import ROOT, finish
from tests.machines.guides import (
    accidents,
    cgroups,
    changing,
    daily,
    deploying,
    in_docker,
    migrated,
    migrating,
    operating,
    pages,
    recovering,
    revoking,
    swapping,
    trial,
    unprepared,
)
from tests.machines.guides.machines import Site
from tests.machines.guides.shells import FAILURES

# The longest first.
SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (
        in_docker.docker_compose,
        revoking.revoke,
        changing.production,
        recovering.recover,
        migrated.recover_migrated,
        migrated.operate_migrated,
        daily.daily,
        changing.standbys,
        revoking.adopt,
        accidents.accidents,
        unprepared.unprepared,
        unprepared.lost_connection,
        unprepared.returning,
        changing.archives,
        migrating.migrate_a_cluster,
        recovering.lost_disks,
        operating.upgrade,
        operating.add_tls_after_an_outage,
        operating.add_tls,
        operating.grow,
        in_docker.docker_volumes,
        in_docker.docker_run,
        in_docker.docker_upgrade,
        deploying.own_ca,
        deploying.configuration_file,
        migrating.migrate_a_server,
        swapping.swap_images,
        recovering.lost_region,
        operating.lost_password,
        operating.rescue,
        operating.lost_password_alone,
        deploying.wal_elsewhere,
    )
}


@contextlib.contextmanager
def folder_in_memory() -> Iterator[pathlib.Path]:
    # Not in TMPDIR, which may be below a directory that the machines replace.
    with tempfile.TemporaryDirectory(prefix="cairn-guides-", dir="/tmp") as folder:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", folder], check=True)
        try:
            yield pathlib.Path(folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


def package(binary: str | pathlib.Path, folder: pathlib.Path, *kinds: str) -> None:
    options = [f"--binary={binary}", f"--output={folder}", "--compression=0"]
    subprocess.check_output([ROOT / "scripts/package", *kinds, *options])


def make_images(binary: pathlib.Path, folder: pathlib.Path) -> None:
    package(binary, folder / "current", "image")
    if released := os.environ.get("CAIRN_RELEASED_BIN"):
        package(released, folder / "earlier", "image")


def make_packages(binary: pathlib.Path, folder: pathlib.Path) -> None:
    """Writes the .debs and the archive to `current`, the files of the first to `unpacked`, and the predecessors to `earlier`."""
    released = os.environ.get("CAIRN_RELEASED_BIN")
    package(binary, folder / "current", "debian", "archive")
    subprocess.run(["dpkg-deb", "--raw-extract", *folder.glob("current/cairn_*.deb"), folder / "unpacked"], check=True)
    files = shutil.copytree(folder / "unpacked", folder / "changed", symlinks=True)
    earlier = shutil.copy(released or binary, files / "usr/bin/cairn")
    (version,) = re.findall("Cairn Version: (.*)", subprocess.check_output([earlier, "--version"], text=True))
    control = files / "DEBIAN/control"
    # A tilde sorts before the end of a version.
    control.write_text(re.sub("\nVersion: .*", f"\nVersion: {version}~", control.read_text()))
    (folder / "earlier").mkdir(exist_ok=True)
    subprocess.check_output(["dpkg-deb", "-Znone", "--build", files, folder / "earlier"])
    shutil.rmtree(files)
    if released:
        package(released, folder / "earlier", "archive")
    else:
        (archive,) = folder.glob("current/*.tar.gz")
        os.link(archive, folder / "earlier" / archive.name)
    print(f"the earlier packages have {version}", flush=True)


def passes(name: str, packages: pathlib.Path, group: pathlib.Path | None) -> bool:
    began = time.monotonic()
    report: list[str] = []
    with folder_in_memory() as folder:
        site = Site(folder, packages, group)
        try:
            with contextlib.closing(site):
                SCENARIOS[name](site)
        except FAILURES:
            report = [traceback.format_exc()]
            for machine in site.shells:
                report += [f"The journal of {machine.name} ends:", *machine.journal().splitlines()[-12:]]
    report += [difference for machine in site.shells for difference in machine.differences]
    if report:
        print(f"FAILED: {name}", *report, sep="\n", flush=True)
        return False
    print(f"ok: {name} ({time.monotonic() - began:.0f} s)", flush=True)
    return True


def run_trial(binary: pathlib.Path, count: int, script: pathlib.Path) -> int:
    with folder_in_memory() as packages, folder_in_memory() as folder, cgroups.temporary() as group:
        make_packages(binary, packages)
        with contextlib.closing(Site(folder, packages, group)) as site:
            return trial.run(site, count, script)


def module_of(scenario: str) -> str:
    """The name of its module, without the package."""
    return SCENARIOS[scenario].__module__.rpartition(".")[2]


def main() -> None:
    parser = argparse.ArgumentParser(
        "scripts/test/system exec guides",
        description=__doc__,
        epilog=trial.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--binary", type=pathlib.Path, help="[default: CAIRN_BIN, or target/release/cairn]")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, metavar="NAME", help=", ".join(SCENARIOS))
    parser.add_argument(
        "--part",
        choices=["apply", "docker", "rest"],
        help="only the jobs of `cairn apply`, only the Docker guide, or only the others",
    )
    parser.add_argument("--list", action="store_true", help="only print the blocks that cannot run, and why")
    parser.add_argument("--run", type=pathlib.Path, metavar="SCRIPT", help="a manual trial, as described below")
    parser.add_argument("--machines", type=int, default=3, metavar="N", help="how many it begins with [default: 3]")
    options = parser.parse_args()
    os.umask(0o022)
    # The first process of a namespace would ignore it.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.run:
        if not options.run.is_file():
            parser.error(f"{options.run} is not a file")
        sys.exit(run_trial(options.binary, options.machines, options.run.resolve()))
    for place, reason in pages.CANNOT_RUN.items():
        print(f"not executed: {place}: {reason}", flush=True)
    if options.list:
        return
    modules = {"in_docker": "docker"} | dict.fromkeys(("accidents", "changing", "revoking", "unprepared"), "apply")
    parts = {name: modules.get(module_of(name), "rest") for name in options.only or SCENARIOS}
    names = [name for name, part in parts.items() if options.part in (None, part)]
    in_containers = [module_of(name) in ("in_docker", "swapping") for name in names]
    with (
        folder_in_memory() as packages,
        # A scenario mostly waits.
        concurrent.futures.ThreadPoolExecutor(6 if options.part == "apply" else 3) as pool,
        # After an interruption, this ends the machines, and thus the scenarios for which the pool waits.
        contextlib.nullcontext() if all(in_containers) else cgroups.temporary() as group,
    ):
        if any(in_containers):
            make_images(options.binary, packages)
        if not all(in_containers):
            make_packages(options.binary, packages)
        results = list(pool.map(lambda name: passes(name, packages, group), names))
    missed = pages.unaccounted(options.part) if all(results) and not options.only else []
    for block in missed:
        print(f"FAILED: the block at {block.place} is neither executed nor in CANNOT_RUN")
    finish(failed=not all(results) or bool(missed))
