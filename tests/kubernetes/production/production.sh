#!/usr/bin/env bash
# Runs a cluster as docs/by-hand.md sets it up, with every feature on. `--help` describes it.
set -euo pipefail
root=$(realpath "$(dirname "$(realpath "$0")")/../../..")
load=${XDG_CACHE_HOME:-$HOME/.cache}/cairn/clients/production
skip() { echo "SKIPPED: $1"; exit 77; }
suite=("$root/tests/runner/launch" production)

case " $* " in *' --help '* | *' -h '*) exec "${suite[@]}" --help ;; esac
command -v go > /dev/null || skip 'there is no go in PATH'
kubernetes=$("$root/scripts/install/kubernetes") || skip 'Kubernetes cannot be installed'
# The module and the flags of the reference etcd, whose packages are compiled already.
(cd "$root/scripts/install/etcd-module" && CGO_ENABLED=0 GOFLAGS='' GOWORK=off \
  go build -trimpath -buildvcs=false -o "$load" "$root"/tests/kubernetes/production/*.go)
[ "${1:-}" != --install ] || exit 0
(cd "$root" && python3 -B -m unittest --quiet tests/kubernetes/production/test_*.py)
exec "${suite[@]}" --binary "${CAIRN_BIN:-$root/target/release/cairn}" --go "$load" --kubernetes "$kubernetes" "$@"
