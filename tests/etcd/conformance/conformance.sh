#!/usr/bin/env bash
# Sends the same etcdctl command lines and the same requests to real etcd 3.7.5 and to Cairn, and
# compares everything that comes back, the metrics and what Prometheus makes of them included.
# Installs etcd and Prometheus unless CAIRN_ETCD_BIN_DIR and CAIRN_PROMETHEUS say where they are.
#
#   scripts/test/system exec conformance                     everything
#   scripts/test/system exec conformance --seed 17           one sequence of requests, each of them told
#   scripts/test/system exec conformance --seeds 1000        more of them
#   scripts/test/system exec conformance --no-commands       sequences only
#   scripts/test/system exec conformance --members 3         the same with a cluster of each; requests go to all members
#   scripts/test/system exec conformance --etcd 3.5.1        against the older etcd
#   scripts/test/system exec conformance --no-prometheus     without the comparison of alerts and dashboards
#
# CAIRN_BIN may name the cairn to test; otherwise an optimised one is built.
set -euo pipefail
case "${1:-}" in -h | --help) exec sed -n '2,/^set /s/^# \{0,1\}//p' "$0" ;; esac
cd "$(dirname "$(realpath "$0")")/../../.."
dashboards=true
arguments=(--all)
while [ $# -gt 0 ]; do
  case $1 in
    --members) export CAIRN_TEST_MEMBERS=$2; shift ;;
    --etcd) CAIRN_ETCD_BIN_DIR=$(scripts/install/etcd "$2"); shift ;;
    --no-prometheus) dashboards=false ;;
    --no-commands | --seed) dashboards=false; arguments+=("$1") ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
if [ -z "${CAIRN_ETCD_BIN_DIR:-}" ]; then
  CAIRN_ETCD_BIN_DIR=$(scripts/install/etcd)
fi
if $dashboards; then
  prometheus=${CAIRN_PROMETHEUS:-$(scripts/install/prometheus)}
  arguments+=(--prometheus "$prometheus")
fi
if [ -z "${CAIRN_BIN:-}" ]; then
  cargo build --quiet --release --locked
  CAIRN_BIN=$(realpath "${CARGO_TARGET_DIR:-target}/release/cairn")
fi
export CAIRN_ETCD_BIN_DIR CAIRN_BIN
exec cargo test --quiet --workspace --test conformance -- "${arguments[@]}"
