#!/usr/bin/env bash
# Compares the etcdctl and the gRPC proxy of Cairn and etcd while a member fails. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")

case " $* " in *' --help '* | *' -h '*) exec "$root/tests/runner/launch" failover --help ;; esac
etcd=${CAIRN_ETCD_BIN_DIR:-$("$root/scripts/install/etcd")} || { echo 'SKIPPED: etcd cannot be installed'; exit 77; }
exec "$root/tests/runner/launch" failover \
  --binary "${CAIRN_BIN:-$root/target/release/cairn}" --etcd "$etcd" "$@"
