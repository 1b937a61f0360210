#!/bin/sh
# Runs the simulator of whole clusters: as many seeds as fit into the time, and says what it tried.
#
#   scripts/test/system exec simulate [SECONDS [SEEDS [FROM]]]      300 seconds, no bound on seeds, seeds from 1
#
# A seed that fails is named with the command that replays it; the exit status is then not zero.
set -eu
case "${1:-}" in -h | --help) exec sed -n '2,/^set /s/^# \{0,1\}//p' "$0" ;; esac
cd "$(dirname "$(realpath "$0")")/../.."
seconds=${1:-300}
set -- --seconds "$seconds" ${2:+--seeds "$2"} ${3:+--from "$3"}
# With an example, Cargo selects the features of `cargo test --workspace`, so no dependency is built again.
cargo build --quiet --workspace --locked --example sim --config=profile.dev.package.sim.opt-level=2
exec "${CARGO_TARGET_DIR:-target}/debug/examples/sim" run "$@"
