#!/usr/bin/env bash
# Executes the guides that need several machines or a service. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/cairn
skip() { echo "SKIPPED: $1"; exit 77; }
suite=("$root/tests/runner/launch" guides)

case " $* " in *' --help '* | *' -h '* | *' --list '*) exec "${suite[@]}" "$@" ;; esac
# All processes and mounts in there end with the suite.
isolated=(unshare --net --mount --pid --fork --kill-child --mount-proc)
"${isolated[@]}" true || skip 'namespaces need Linux and root'
for tool in curl ip openssl; do
  command -v "$tool" > /dev/null || skip "there is no $tool in PATH"
done
export CAIRN_ETCD_BIN_DIR=${CAIRN_ETCD_BIN_DIR:-$cache/etcd-3.7.5}
export CAIRN_CLUSTER_ETCD_BIN_DIR=${CAIRN_CLUSTER_ETCD_BIN_DIR:-$cache/etcd-3.5.1}
[ -x "$CAIRN_ETCD_BIN_DIR/etcd" ] || skip 'run scripts/install/etcd first'
[ -x "$CAIRN_CLUSTER_ETCD_BIN_DIR/etcd" ] || skip 'run scripts/install/etcd 3.5.1 first'
CAIRN_COMPOSE=$("$root/scripts/install/docker") || skip 'Docker cannot be installed'
CAIRN_PROMETHEUS=$("$root/scripts/install/prometheus") || skip 'Prometheus cannot be installed'
export CAIRN_COMPOSE CAIRN_PROMETHEUS
if [[ " $* " != *\ --part[\ =]docker\ * ]]; then
  grep -q ' cgroup2 rw' /proc/mounts || skip 'the machines need a writable cgroup2 file system'
  CAIRN_MACHINE=$("$root/scripts/install/machine") || skip 'a Debian machine cannot be installed'
  export CAIRN_MACHINE
fi
exec "${isolated[@]}" "${suite[@]}" --binary "${CAIRN_BIN:-$root/target/release/cairn}" "$@"
