"""Renders the Helm chart without a cluster."""

import pathlib

from pods import output

CHART = pathlib.Path(__file__).resolve().parents[1] / "kubernetes/cairn"
# A Helm that was built by hand believes in a very old one.
KUBERNETES = "--kube-version=1.31.0"


def render(helm: pathlib.Path, *values: str, at: pathlib.Path = CHART) -> str:
    sets = [f"--set={value}" for value in values]
    return output(str(helm), "template", "cairn", str(at), "--namespace=n", KUBERNETES, *sets)
