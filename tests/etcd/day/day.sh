#!/usr/bin/env bash
# Installs the clients of the ordinary-day suite, and runs it. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/cairn/clients
skip() { echo "SKIPPED: $1"; exit 77; }

command -v go > /dev/null || skip 'there is no go in PATH'
"$root/tests/runner/launch" clients --install python
# The module and the flags of the reference etcd, whose packages are compiled already.
(cd "$root/scripts/install/etcd-module" && CGO_ENABLED=0 GOFLAGS='' GOWORK=off \
  go build -trimpath -buildvcs=false -o "$cache/day" "$root/tests/etcd/day/library.go")
[ "${1:-}" != --install ] || exit 0
etcd=${CAIRN_ETCD_BIN_DIR:-$("$root/scripts/install/etcd")} || skip 'etcd cannot be installed'
exec "$cache/python/bin/python" "$root/tests/runner/launch" day \
  --binary "${CAIRN_BIN:-$root/target/release/cairn}" --etcd "$etcd/etcd" --go "$cache/day" "$@"
