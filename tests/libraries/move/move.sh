#!/usr/bin/env bash
# Moves a cluster to its standby and back under etcd's Go client. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")
load=${XDG_CACHE_HOME:-$HOME/.cache}/cairn/clients/load

case " $* " in *' --help '* | *' -h '*) exec "$root/tests/runner/launch" move --help ;; esac
command -v go > /dev/null || { echo 'SKIPPED: there is no go in PATH'; exit 77; }
# The module and the flags of the reference etcd, whose packages are compiled already.
(cd "$root/scripts/install/etcd-module" && CGO_ENABLED=0 GOFLAGS='' GOWORK=off \
  go build -trimpath -buildvcs=false -o "$load" "$root/tests/libraries/move/load.go")
[ "${1:-}" != --install ] || exit 0
exec "$root/tests/runner/launch" move \
  --binary "${CAIRN_BIN:-$root/target/release/cairn}" --go "$load" "$@"
