# shellcheck shell=sh
# All that `cairn apply` runs on a machine, as root. Secrets are arguments only of functions and built-in commands.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
umask 022
cd / || exit
work=$(mktemp -d /run/cairn-apply.XXXXXX) || exit
uploads=
trap 'rm -rf "$work" ${uploads:+"$uploads"}' EXIT
trap exit HUP PIPE TERM

# The output is collected first, so that a broken connection cannot end a command.
call() {
  output=$( (trap '' HUP; set -e; eval "$1") 2>&1 < /dev/null)
  status=$?
  printf %s "$output" | tr @ ' '
  if [ "$status" = 0 ]; then printf @ok@; else printf @failed@; fi
}

fail() { echo "$1"; exit 1; }

lock() {
  (umask 077; touch /run/cairn-apply.lock)
  exec 9>> /run/cairn-apply.lock
  if flock -w 3 9; then
    echo "${SUDO_USER:-root} since $(date), in process $$" > /run/cairn-apply.lock
    call true
  else
    call 'printf "another cairn apply runs there for "; cat /run/cairn-apply.lock; false'
  fi
}

# BYTES DIGEST. It reads all bytes even if the disk is full, since the shell would take the rest for commands.
upload() {
  uploads=$(mktemp -d /var/tmp/cairn-apply.XXXXXX) || { call false; return; }
  call true
  head -c "$1" | { cat > "$uploads/cairn.deb"; cat > /dev/null; }
  call "sha256sum < $uploads/cairn.deb | grep -q $2"
}

# ---- facts: a line for each, with its name and its value in Base64

fact() { printf '%s ' "$1"; shift; { "$@" 2> /dev/null || :; } | base64 -w0; echo; }
property() { systemctl show --value -p "$1" cairn; }
from_unit() { sed -n "s/^$1/\1/p" "$work/unit"; }
as_cairn() { timeout -s KILL 5 chroot --userspec=cairn:cairn / "$@" > /dev/null 2>&1 9>&-; }

# HOST
service_facts() {
  systemctl show cairn > "$work/unit"
  binary=$(from_unit 'ExecStart={ path=\([^ ]*\).*')
  process=/proc/$(from_unit 'MainPID=\(.*\)')
  fact unit cat "$work/unit"
  fact others other_settings
  fact binary binary_digest
  fact environment cat "$process/environ"
  fact running readlink "$process/exe"
  fact installed readlink -f "$binary"
  fact package dpkg-query --show --showformat="\${Status}" cairn
  fact apt command -v apt-get
  fact architecture uname -m
  fact clock date +%s
  fact uid id -u cairn
  fact resolved timeout 3 getent ahosts "$1"
  fact addresses hostname -I
  fact digests find -L /etc/cairn -maxdepth 1 -type f -exec sha256sum -z {} +
  for name in cairn.env ca.crt peer-ca.crt server.crt peer.crt ca.crl peer-ca.crl; do fact $name cat /etc/cairn/$name; done
  [ -e "$process" ] || fact log journalctl -q -o cat -n 10 "_SYSTEMD_INVOCATION_ID=$(from_unit 'InvocationID=\(.*\)')"
}

other_settings() {
  from_unit 'EnvironmentFiles=\(.*\) (.*' | while read -r file; do [ "$file" = /etc/cairn/cairn.env ] || { cat "$file"; echo; }; done
}

binary_digest() {
  cache=$work/$(stat -Lc %i-%s-%Z "$binary") || return
  [ -s "$cache" ] || sha256sum < "$binary" > "$cache"
  cut -c -64 "$cache"
}

# NAME DIRECTORY. It fails if the directory cannot be read, which must not pass for an empty one.
list() {
  timeout -s KILL 15 ls -A -- "$2/" > "$work/names" 2> "$work/error" 9>&- || grep -q 'No such file' "$work/error" ||
    fail "$2 is unreadable or hangs. $(cat "$work/error")"
  fact "$1" cat "$work/names"
}

# DATA WAL
data_facts() {
  list root "$1"
  list member "$1/member"
  list snapshots "$1/member/snap"
  list default_wal "$1/member/wal"
  list wal "${2:-$1/member/wal}"
  fact replica head -n 1 -- "$1/member/replica"
  fact origin cat -- "$1/member/origin"
}

# FOLDER. A share can hang.
is_mounted() {
  # shellcheck disable=SC2016
  timeout -s KILL 5 sh -c 'at=$0; until [ -e "$at" ]; do at=$(dirname "$at"); done
    [ "$(findmnt -no TARGET -T "$at")" != / ] || [ "$(stat -Lc %u "$0")" -gt 0 ]' "$1" > /dev/null 2>&1 9>&-
}

share() {
  # shellcheck disable=SC2016
  if timeout -s KILL 5 sh -c 'ls -d "$0"/*/manifest' "$1" > /dev/null 2>&1 9>&-; then echo used; else is_mounted "$1" || echo unmounted; fi
}

# ---- changes

# UID. Machines that share a folder need the same ID.
add_user() {
  getent passwd cairn > /dev/null || useradd --system --uid "$1" --user-group --home-dir /var/lib/cairn --shell /usr/sbin/nologin cairn ||
    fail 'Create the user cairn by hand, with an ID that is free on all machines'
}

# NAME BASE64 ... A server sees whole files, since they are renamed into place.
put() {
  rm -rf /etc/cairn/.new "$work/earlier"
  mkdir -p /etc/cairn
  mkdir -m 0700 /etc/cairn/.new "$work/earlier"
  while [ $# -gt 0 ]; do
    [ ! -e "/etc/cairn/$1" ] || cp -L "/etc/cairn/$1" "$work/earlier/"
    printf %s "$2" | base64 -d > "/etc/cairn/.new/$1"
    shift 2
  done
  commit
}

put_back() {
  cp -rpT "$work/earlier" /etc/cairn/.new
  commit
}

commit() {
  chmod 0600 /etc/cairn/.new/*
  chown cairn /etc/cairn/.new/*
  sync /etc/cairn/.new/*
  mv -fZ /etc/cairn/.new/* /etc/cairn/
  rmdir /etc/cairn/.new
  sync /etc/cairn
}

# DIR. Only a directory that is missing or empty changes its owner.
provide() {
  # shellcheck disable=SC2016
  as_cairn mkdir -pm 0700 "$1" && as_cairn test -w "$1" || timeout -s KILL 5 sh -c '[ -d "$(dirname "$0")" ] &&
    ! ls -A "$0" | grep -qvx lost+found && install -d -o cairn -g cairn -m 0700 "$0"' "$1" > /dev/null 2>&1 9>&- ||
    fail "cannot give $1 to the user cairn: create or mount the folder above it, or correct its owner"
}

# A member also serves without its backups.
provide_share() { (is_mounted "$1" && provide "$1") > /dev/null || :; }

# LINES of the unit that make the directories writable.
allow() {
  mkdir -p /etc/systemd/system/cairn.service.d
  printf '# cairn apply rewrites this file.\n[Service]\n%s' "$1" > /etc/systemd/system/cairn.service.d/apply.conf
  systemctl daemon-reload
}

install_debian() {
  # needrestart would restart other services.
  DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get install -qq --reinstall --allow-downgrades --no-remove \
    -o DPkg::Lock::Timeout=10 -o Dpkg::Options::=--force-confold -o APT::Sandbox::User=root "$uploads/cairn.deb"
}

install_archive() {
  tar -xzf "$uploads/cairn.deb" -C "$uploads" --strip-components 1 --no-same-owner
  install -D "$uploads/cairn" /usr/local/bin/.cairn
  /usr/local/bin/.cairn --version > /dev/null
  # An operator may have edited the unit, and these lines decide where the data is.
  ! grep -sE '^ *(Environment|User)' /etc/systemd/system/cairn.service | grep -qvxFf "$uploads/cairn.service" ||
    fail 'the archive would replace your edits of cairn.service. Move them to "systemctl edit cairn"'
  install -C --backup=numbered -m 0644 "$uploads/cairn.service" /etc/systemd/system/
  sync /usr/local/bin/.cairn /etc/systemd/system/cairn.service
  systemctl daemon-reload
  mv -f /usr/local/bin/.cairn /usr/local/bin/cairn
}

require_no_backups() {
  found=$(systemd-run -q --pipe --wait --collect -p User=cairn -p RuntimeMaxSec=60 -p EnvironmentFile=/etc/cairn/cairn.env \
    "$(command -v cairn)" backup list -w json) || fail 'A new cluster needs proof that it has no backups'
  [ "$found" = '[]' ] || fail 'ETCD_BACKUP_URL has backups. Restore them, or choose another --backup-url'
}

# Debian's package restarts a running service by itself, so `restart` does nothing if that has happened since `mark`.
mark() { marked=$(property InvocationID); }

restart() {
  systemctl reset-failed cairn 2> /dev/null || :
  [ "$(property InvocationID)" != "$marked" ] && [ "$(property MainPID)" != 0 ] || { mark; systemctl --no-block restart cairn; }
  for _ in $(seq 300); do
    case $(property InvocationID) in '' | "$marked") sleep 0.2 ;; *) return ;; esac
  done
  fail 'systemd has not started the service within a minute: see "systemctl status cairn"'
}
