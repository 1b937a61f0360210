# shellcheck shell=sh
# The shell of `cairn apply` on a machine, as root. Secrets are arguments only of functions and built-in commands.
# The Rust coreutils choose their language by LANG alone.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C LANG=C
umask 022
cd / || exit
work=$(mktemp -d /run/cairn-apply.XXXXXX) || exit

clean_up() { rm -rf "$(readlink "$work/uploads")" "$work"; }

beat() { true > "$work/heard"; }

# Ends the shell, and with it the lock, once the operator has been silent for 45 seconds outside of a call.
# It also cleans up after a signal, since a trap would wait while the shell reads.
expire() {
  silent=0 before=''
  while [ $silent -lt 45 ] && [ -d "$work" ]; do
    sleep 3
    now=$(stat -c %y "$work/heard" "$work/uploads/cairn.deb")
    if [ -e "$work/busy" ] || [ "$now" != "$before" ]; then silent=0; else silent=$((silent + 3)); fi
    before=$now
    [ -e "$work/busy" ] || kill -0 $$ || break
  done
  [ $silent -lt 45 ] || kill -KILL $$
  clean_up
}
expire < /dev/null > /dev/null 2>&1 &
trap 'kill $!; clean_up' EXIT

# The output is collected first, so that a broken connection cannot end a command.
call() {
  true > "$work/busy"
  output=$( (trap '' HUP; set -e; eval "$1") 2>&1 < /dev/null; status=$?; beat; rm -f "$work/busy"; exit $status)
  status=$?
  printf %s "$output" | tr @ ' '
  if [ "$status" = 0 ]; then printf @ok@; else printf @failed@; fi
}

fail() { echo "$1"; exit 1; }

# RUN HOST. Prints the name by which this run has reached the machine before.
enter() { cat /run/cairn-apply.*/"$1" 2> /dev/null || echo "$2" > "$work/$1"; }

lock() {
  (umask 077; touch /run/cairn-apply.lock)
  exec 9>> /run/cairn-apply.lock
  if flock -w 3 9; then
    echo "${SUDO_USER:-root} since $(date), in process $$" > /run/cairn-apply.lock
    call true
  else
    call 'printf "another cairn apply is running there for the user "; cat /run/cairn-apply.lock
      fail "Wait until it has finished. If it has lost its connection, its lock expires within a minute after its last step"'
  fi
}

# BYTES DIGEST. It reads all bytes even if the disk is full, since the shell would take the rest for commands.
upload() {
  uploads=$(mktemp -d /var/tmp/cairn-apply.XXXXXX) || { call false; return; }
  ln -s "$uploads" "$work/uploads"
  call true
  (exec 9>&-; head -c "$1" | { cat > "$uploads/cairn.deb"; cat > /dev/null; })
  call "sha256sum < $uploads/cairn.deb | grep -q $2"
}
