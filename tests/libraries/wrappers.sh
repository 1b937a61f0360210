#!/usr/bin/env bash
# Runs the examples of the Python and Go wrappers of `cairn dev`. The Python example runs against the installed wheel, in a
# new virtual environment. The Rust example is a test of the workspace.
#
#   scripts/test/system exec wrappers [BINARY]    default: CAIRN_BIN, or target/debug/cairn
set -euo pipefail
case "${1:-}" in -h | --help) exec sed -n '2,/^set /s/^# \{0,1\}//p' "$0" ;; esac
cd "$(dirname "$(realpath "$0")")/../.."
binary=$(realpath "${1:-${CAIRN_BIN:-target/debug/cairn}}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

wheel=$(scripts/package wheel --compression=0 --binary "$binary" --output "$work")
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile pytest==8.4.2 "$wheel"
# Only the wheel's own copy of the binary and of the package can be found.
cp crates/cairntest/python/test_lock.py "$work"
(cd "$work" && env -u CAIRN_BIN PATH=/nonexistent venv/bin/pytest --quiet test_lock.py)
[ "$("$work/venv/bin/cairn" --version)" = "$("$binary" --version)" ]

if command -v go > /dev/null; then
  (cd crates/cairntest/go && CAIRN_BIN=$binary go test -count=1 ./...)
  (cd crates/cairntest/go/examples && CAIRN_BIN=$binary go test -count=1 ./...)
else
  echo "SKIPPED: the Go wrapper, because Go is not installed"
  exit 77
fi
