"""Follows the guides for kubeadm and Helm on nodes with real kubeadm, kubelets and containerd. Needs Linux and root.

  scripts/test/system exec kubeadm --binary target/release/cairn               all cases
  scripts/test/system exec kubeadm --binary target/release/cairn tls restore   these, after the first case of their cluster

Two clusters run side by side. One begins with `migrate`, and the other with `init`. The cases are in tests/kubernetes/kubeadm.
"""

import argparse
import concurrent.futures
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence

from tests.common.suite import ROOT, THIS_COMMAND, finish, skip
from tests.kubernetes.kubeadm import chart_cases, kubeadm_cases
from tests.kubernetes.kubeadm.kube_nodes import Node, Site, host
from tests.kubernetes.kubeadm.operator_case import operator

Case = Callable[[Node], None]
# By the release of Kubernetes with which they begin.
CLUSTERS: dict[str, Sequence[Case]] = {
    "old": kubeadm_cases.CASES,
    "new": [kubeadm_cases.init, *chart_cases.CASES, operator],
}
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
# The settings of the whole machine that a kubelet or kube-proxy tries to write.
GLOBAL = """vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys
    kernel/keys/root_maxbytes net/netfilter/nf_conntrack_max net/netfilter/nf_conntrack_buckets"""


def main() -> None:
    names = [case.__name__ for cases in CLUSTERS.values() for case in cases]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="case", default=names, help=", ".join(names))
    parser.add_argument("--except", dest="without", nargs="+", choices=names, default=[], metavar="case")
    parser.add_argument("--binary", type=pathlib.Path, default=ROOT / "target/debug/cairn")
    parser.add_argument("--helm", type=int, choices=(3, 4), default=3, help="its major version [default: 3]")
    parser.add_argument("--logs", type=pathlib.Path, default=ROOT / "target/kubeadm", help="for the logs of the nodes")
    parser.add_argument("--inside", type=pathlib.Path, nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.cases) - set(names):
        parser.error(f"no such case: {', '.join(sorted(unknown))}")
    if not options.inside:
        finish(failed=not in_namespaces(options.logs))
    folder, tools = options.inside
    site = Site(folder, tools, options.binary.resolve(), options.helm)
    selected = [name for name in options.cases if name not in options.without]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        passed = list(pool.map(lambda release: run_cluster(site, release, selected), CLUSTERS))
    finish(failed=not all(passed))


def in_namespaces(logs: pathlib.Path) -> bool:
    """Runs this script again where no packet can leave. Its processes and mounts end with it."""
    if os.geteuid() != 0 or subprocess.run([*UNSHARE, "true"], check=False).returncode != 0:
        skip("the nodes need root, for their namespaces")
        return True
    tools = host(ROOT / "scripts/install/kubeadm")
    before = {path: path.read_text() for name in GLOBAL.split() if (path := pathlib.Path("/proc/sys", name)).exists()}
    with tempfile.TemporaryDirectory(prefix="cairn-kubeadm-") as folder:
        ran = subprocess.run([*UNSHARE, *THIS_COMMAND, "--inside", folder, tools], check=False)
        for node in pathlib.Path(folder).glob("node-*"):
            shutil.make_archive(str(logs / pathlib.Path(folder).name / node.name), "tar", node / "var/log")
    print(f"The logs of the nodes are in {logs / pathlib.Path(folder).name}.")
    if changed := [str(path) for path, value in before.items() if path.read_text() != value]:
        sys.exit(f"these settings of the machine have changed: {changed}")
    return ran.returncode == 0


def run_cluster(site: Site, release: str, names: Sequence[str]) -> bool:
    first, *others = CLUSTERS[release]
    selected = [case for case in others if case.__name__ in names]
    if not selected and first.__name__ not in names:
        return True
    node = Node(site, release)
    try:
        return all(run_case(case, node) for case in (first, *selected))
    finally:
        node.power_off()


def run_case(case: Case, node: Node) -> bool:
    began = time.monotonic()
    try:
        case(node)
    except (RuntimeError, subprocess.SubprocessError):
        print(f"{case.__name__}: FAILED\n{traceback.format_exc()}", flush=True)
        return False
    print(f"{case.__name__}: passed in {time.monotonic() - began:.0f} s", flush=True)
    return True
