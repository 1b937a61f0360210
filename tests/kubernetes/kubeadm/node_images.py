"""Makes images from programs of this machine, since the nodes reach no registry."""

import gzip
import hashlib
import io
import json
import pathlib
import re
import subprocess
import tarfile
from collections.abc import Sequence


def image_of(programs: Sequence[pathlib.Path], names: Sequence[str], command: Sequence[str] = ()) -> bytes:
    """An archive as from `docker save`, with these programs and their libraries."""
    files = {f"usr/local/bin/{program.name}": program.read_bytes() for program in programs}
    # Programs of Go may need the loader although ldd calls them static, so that of sh is added.
    linked = subprocess.run(["ldd", "/bin/sh", *programs], capture_output=True, text=True, check=False).stdout
    files |= {path[1:]: pathlib.Path(path).read_bytes() for path in re.findall(r"(/\S+) \(0x", linked)}
    layer = archive(files)
    config = {
        "os": "linux",
        "architecture": subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip(),
        "config": {"Env": ["PATH=/usr/local/bin"], "Entrypoint": command},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    # containerd would spend much longer on compressing a plain layer.
    packed = gzip.compress(layer, compresslevel=0)
    manifest = [{"Config": "config", "RepoTags": names, "Layers": ["layer"]}]
    return archive(
        {"layer": packed, "config": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    )


def archive(files: dict[str, bytes]) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            tar.addfile(entry, io.BytesIO(data))
    return content.getvalue()
