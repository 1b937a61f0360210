# shellcheck shell=sh disable=SC2154
# What `cairn apply` changes on a machine. `real_world.rs` combines these into steps.

property() { systemctl show --value -p "$1" cairn; }

# UID. Machines that share a folder need the same ID.
add_user() {
  getent passwd cairn > /dev/null || useradd --system --uid "$1" --user-group --home-dir /var/lib/cairn --shell /usr/sbin/nologin cairn ||
    fail 'cannot create the user cairn. Create it by hand, with a UID that is free on all machines'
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
    fail "cannot make $1 writable for the user cairn. Create or mount its parent directory, or correct its owner"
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
    fail 'the archive would replace your edits of cairn.service. Move them to a drop-in with "systemctl edit cairn"'
  install -C --backup=numbered -m 0644 "$uploads/cairn.service" /etc/systemd/system/
  sync /usr/local/bin/.cairn /etc/systemd/system/cairn.service
  systemctl daemon-reload
  mv -f /usr/local/bin/.cairn /usr/local/bin/cairn
}

require_no_backups() {
  found=$(systemd-run -q --pipe --wait --collect -p User=cairn -p RuntimeMaxSec=60 -p EnvironmentFile=/etc/cairn/cairn.env \
    "$(command -v cairn)" backup list -w json) ||
    fail 'cannot check that the backup location is empty, as a new cluster requires. Check ETCD_BACKUP_URL and its credentials'
  [ "$found" = '[]' ] ||
    fail 'ETCD_BACKUP_URL has backups, but a new cluster needs an empty backup location. Restore the backups (see docs/recover.md), or choose another location with "cairn init --backup-url"'
}

# If the step fails before its restart, the next run sees that the process has not read the new files.
require_restart() { property InvocationID > /run/cairn-apply.restart; }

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
