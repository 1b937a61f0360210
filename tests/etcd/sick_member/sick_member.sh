#!/usr/bin/env bash
# Compares what clients experience beside a sick member of etcd and of Cairn. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/cairn/clients
skip() { echo "SKIPPED: $1"; exit 77; }

case " $* " in *' --help '* | *' -h '*) exec "$root/tests/runner/launch" sick-member --help ;; esac
command -v go > /dev/null || skip 'there is no go in PATH'
"$root/tests/runner/launch" clients --install python
# The module and the flags of the reference etcd, whose packages are compiled already.
(cd "$root/scripts/install/etcd-module" && CGO_ENABLED=0 GOFLAGS='' GOWORK=off \
  go build -trimpath -buildvcs=false -o "$cache/sick-member" "$root/tests/etcd/sick_member/clients.go")
[ "${1:-}" != --install ] || exit 0
etcd=${CAIRN_ETCD_BIN_DIR:-$("$root/scripts/install/etcd")} || skip 'etcd cannot be installed'
exec "$cache/python/bin/python" "$root/tests/runner/launch" sick-member \
  --binary "${CAIRN_BIN:-$root/target/release/cairn}" --etcd "$etcd/etcd" --go "$cache/sick-member" "$@"
