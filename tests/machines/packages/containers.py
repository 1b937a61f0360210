"""The image's files as the root of processes, read-only, as containers have them."""

import dataclasses
import json
import pathlib
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from typing import Any


@dataclasses.dataclass
class Image:
    """An image that was unpacked."""

    root: pathlib.Path
    config: dict[str, Any]

    def inside(self, volumes: Mapping[str, pathlib.Path], user: int = 0, environment: Sequence[str] = ()) -> list[str]:
        """What a command line begins with that is to run in a container: with no variables but these and the image's.
        `volumes` are files and folders of this machine, by their places in there. What is mounted ends with it.
        """
        root = str(self.root)
        mounts = [["mount", "--bind", root, root], ["mount", "-o", "remount,bind,ro", root]]
        for place, source in volumes.items():
            target = self.root / place.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                target.mkdir(exist_ok=True)
            else:
                target.touch()
            mounts.append(["mount", "--bind", str(source), str(target)])
        enter = [f"--root={root}", f"--wd={self.config['WorkingDir']}", f"--setuid={user}", f"--setgid={user}"]
        last = ["exec", "env", "-i", *self.config["Env"], *environment, str(shutil.which("unshare")), *enter, "--"]
        steps = " && ".join(map(shlex.join, [*mounts, last]))
        return ["unshare", "--mount", "sh", "-c", f'{steps} "$@"', "sh"]


def unpack(package: pathlib.Path, root: pathlib.Path) -> Image:
    """Follows an image's index to its files, as a runtime does."""
    with tarfile.open(package) as tar:

        def blob(described: dict[str, str]) -> bytes:
            file = tar.extractfile(f"blobs/{described['digest'].replace(':', '/')}")
            return file.read() if file else b""

        listed = tar.extractfile("index.json")
        manifest = json.loads(blob(json.loads(listed.read() if listed else b"")["manifests"][0]))
        config: dict[str, Any] = json.loads(blob(manifest["config"]))["config"]
        root.mkdir()
        for layer in manifest["layers"]:
            subprocess.run(["tar", "-xzpC", root], input=blob(layer), check=True)
    return Image(root, config)
