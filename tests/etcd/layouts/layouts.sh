#!/usr/bin/env bash
# Compares which member the last release and this one serve from the same directories. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")
skip() { echo "SKIPPED: $1"; exit 77; }

case " $* " in *' --help '* | *' -h '*) exec "$root/tests/runner/launch" layouts --help ;; esac
etcd=${CAIRN_ETCD_BIN_DIR:-$("$root/scripts/install/etcd")} || skip 'etcd cannot be installed'
released=${CAIRN_RELEASED_BIN:-$("$root/scripts/install/release")} || skip 'the last release cannot be built'
exec "$root/tests/runner/launch" layouts \
  --binary "${CAIRN_BIN:-$root/target/release/cairn}" --released "$released" --etcd "$etcd/etcd" "$@"
