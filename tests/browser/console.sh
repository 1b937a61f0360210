#!/usr/bin/env bash
# Has a browser use the console of real members: every screen, markup in keys, members that die, users, pages of strangers.
#
#   scripts/test/system exec console                     with target/debug/cairn, or what CAIRN_BIN names
#   scripts/test/system exec console --pictures DIR      also keeps a picture of every screen, dark and light, wide and narrow
#
# With CAIRN_CONSOLE_FILES=crates/member/web/console the scripts and styles come from that folder, so a change needs no build.
# Needs Node.js 20 with npm, which brings the rest, Chromium (scripts/install/chromium) and nginx (scripts/install/proxies).
set -euo pipefail
cd "$(dirname "$(realpath "$0")")/../.."
if [ $# != 0 ]; then
  [ "$1" = --pictures ] && [ $# = 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
  mkdir -p "$2"
  CAIRN_PICTURES=$(realpath "$2")
  export CAIRN_PICTURES
fi
command -v npm > /dev/null || { echo 'SKIPPED: there is no npm; on Debian, apt-get install npm brings it'; exit 77; }
CAIRN_CHROMIUM=$(command -v chromium || command -v chromium-browser || command -v google-chrome) ||
  { echo 'SKIPPED: there is no Chromium; scripts/install/chromium brings it'; exit 77; }
CAIRN_NGINX=$(PATH=${XDG_CACHE_HOME:-$HOME/.cache}/cairn/proxies:$PATH command -v nginx) ||
  { echo 'SKIPPED: there is no nginx; scripts/install/proxies brings it'; exit 77; }
export CAIRN_CHROMIUM CAIRN_NGINX
tests/browser/install
exec node --test --test-reporter=spec tests/browser/*.test.js
