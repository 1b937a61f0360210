#!/usr/bin/env bash
# Runs `cairn check linearizability`, and has Porcupine and a few rules (tests/processes/histories/porcupine) judge its histories again. Needs Go.
# The status is 1 if either finds a violation, and 2 if either has no verdict. All flags of the command are accepted.
# It builds Cairn first, unless CAIRN_BIN names a binary.
#
#   scripts/test/system exec histories record DIR [FLAG]...   three members for 30 s; the histories stay in DIR
#   scripts/test/system exec histories check DIR [KIND]...    all kinds, or some: registers, appends, locks, elections, watches
#   scripts/test/system exec histories DIR [FLAG]...          both
#
#   --seconds N                 how long
#   --replicas                  the clients use six replicas in three levels, which have faults too; hashes are compared
#   --endpoints URL,URL         your cluster, with the faults that you make. With etcdctl's --cacert, --cert, --key,
#                               --insecure-skip-tls-verify, --user and --password, or their variables
# Mistakes that have to be noticed:
#   --serializable              registers, appends: reads that ask no leader
#   --unguarded                 locks, elections: writes that do not compare the token
#   --from-now                  watches: watchers that come back do not say what they have seen
set -euo pipefail
top=$(cd "$(dirname "$(realpath "$0")")/../../.." && pwd)
case "${1:-}" in
  record | check) steps=$1 && shift ;;
  *) steps='record check' ;;
esac
usage() { sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; }
case " $* " in *' --help '* | *' -h '*) usage && exit ;; esac
case "${1:--}" in -*) usage >&2 && exit 2 ;; esac
directory=$(realpath -m "$1")
target=$(realpath -m "${CARGO_TARGET_DIR:-$top/target}")
shift
# With a test target, Cargo selects the features of `cargo test --workspace`, so no dependency is built again.
[ -n "${CAIRN_BIN:-}" ] || (cd "$top" && cargo build --workspace --locked --bin cairn --test smoke)
check=("${CAIRN_BIN:-$target/debug/cairn}" check linearizability)
own=0
if [[ $steps = *record* ]]; then
  [ ! -e "$directory/run.edn" ] || { echo "$directory has histories of an earlier run" >&2; exit 2; }
  "${check[@]}" --out "$directory" --seconds 30 "$@" || own=$?
  [ -e "$directory/report.html" ] || exit 2
  [ "$steps" != record ] || exit 0
  set --
else
  "${check[@]}" --history "$directory" "${@/#/--workloads=}" || own=$?
fi

kinds=()
for kind in registers appends locks elections watches; do
  if [ -d "$directory/$kind" ] && [[ $# = 0 || " $* " = *" $kind "* ]]; then kinds+=("$kind"); fi
done
[ ${#kinds[@]} != 0 ] || exit "$own"
command -v go > /dev/null || { echo 'SKIPPED: Porcupine, because Go is not installed'; exit $((own ? own : 77)); }
(cd "$top/tests/processes/histories/porcupine" && go build -o "$target/porcupine" .) || exit 2
printf '\nPorcupine:\n'
second=0
"$target/porcupine" "$directory" "${kinds[@]}" || second=$?
exit $((own == 1 || second == 0 ? own : second))
