//! The manual's commands on unusual machines. Each test is a shell script with mounts, a network and
//! processes of its own.
#![allow(clippy::unwrap_used)]

use std::process::Command;

/// Works in a file system in memory, at /mnt. `fails TEXT COMMAND` expects a failure that prints the text.
const PRELUDE: &str = r#"
ip link set lo up
exec 3< "$0"
mount -t tmpfs tmpfs /mnt; cd /mnt
mkdir bin; ln -s /proc/self/fd/3 bin/cairn; PATH=/mnt/bin:$PATH
export ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=120s
backups=file:///mnt/backups
disk() { mkdir -p "$1"; mount -t tmpfs -o "size=$2,mode=755" tmpfs "$1"; mkdir -m 700 "$1/lost+found"; }
start() {
  : > /mnt/log; $as cairn "$@" 2>> /mnt/log & member=$!
  set +x
  until grep -q 'ready to serve client requests' /mnt/log && grep -q 'published local member' /mnt/log; do
    kill -0 $member || { cat /mnt/log; exit 1; }
    sleep 0.1
  done
  set -x
}
stop() { kill $member; wait $member || true; }
fails() { if "${@:2}" > /mnt/error 2>&1; then exit 1; fi; cat /mnt/error; grep -e "$1" /mnt/error; }
"#;

fn run(script: &str) {
    let mut command = Command::new("timeout");
    command.args("-s KILL 600 unshare --mount-proc --net --pid --kill-child bash -exc".split(' '));
    command.args([&format!("{PRELUDE}{script}"), env!("CARGO_BIN_EXE_cairn")]);
    let output = command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
#[ignore = "needs root"]
fn root_restores_and_converts_a_member_whose_directories_are_mount_points() {
    for wal in ["wal", "data/wal"] {
        run(&format!(
            r#"
            as="setpriv --reuid=65534 --regid=65534 --clear-groups"
            dirs="--data-dir=data --wal-dir={wal}"
            disk data 1g; disk {wal} 1g; chown 65534 data {wal}
            start $dirs --backup-url=$backups
            cairn put key value; cairn backup now; cairn ctl snapshot save saved.db; stop
            serves() {{ start $dirs; cairn get key | grep value; cairn put other value; stop; }}
            for restore in "restore $backups" "snapshot restore saved.db" "snapshot restore old/cairn.redb"; do
              rm -rf old; mv data/member old
              fails "not empty" cairn $restore $dirs
              umount {wal}; disk {wal} 1g
              cairn $restore $dirs; serves
            done
            disk copy 1g; cairn migrate export $dirs --to copy | grep "without --wal-dir"
            cairn migrate export $dirs --in-place; serves
            cairn migrate clean $dirs --yes; cairn defrag --data-dir=data; serves
            "#
        ));
    }
}

#[test]
#[ignore = "needs root"]
fn a_conversion_does_not_move_the_disk_of_the_wal_away() {
    run("
        mkdir -p wal data/member/wal; mount --bind wal data/member/wal
        start --data-dir=data; cairn put key value; stop
        fails 'Mount that disk elsewhere' cairn migrate export --data-dir=data --in-place
        cairn migrate export --data-dir=data --to copy
        umount data/member/wal
        cairn migrate export --data-dir=data --wal-dir=wal --in-place
        start --data-dir=data --wal-dir=wal; cairn get key | grep value
    ");
}

#[test]
#[ignore = "needs root"]
fn a_conversion_does_not_move_the_database_to_another_disk() {
    run("
        start --data-dir=data; cairn put key value; stop
        cairn migrate export --data-dir=data --to etcd; disk other 1g
        for part in member member/snap member/snap/db; do
          rm -rf data near; cp -a etcd data
          mv data/$part other/far; ln -s /mnt/other/far data/$part
          fails 'other/far.* is on another disk' timeout 60 cairn --data-dir=data
          mv other/far near; ln -sfn /mnt/near data/$part
          start --data-dir=data; cairn get key | grep value; stop
        done
        mount --bind etcd/member/snap etcd/member/snap
        fails 'is on another disk' timeout 60 cairn --data-dir=etcd
    ");
}

#[test]
#[ignore = "needs root"]
fn commands_work_with_authentication_and_a_read_only_tmp() {
    run(r#"
        mount -t tmpfs -o ro tmpfs /tmp; mount -t tmpfs tmpfs /dev/shm
        start --data-dir=data --backup-url=$backups --bcrypt-cost=4
        cairn ctl user add root:word; cairn ctl user grant-role root root; cairn ctl auth enable
        export ETCDCTL_USER=root:word
        cairn put /a/key value; cairn export /a/ > keys.json
        for line in "import keys.json --to-prefix /b/ --yes" "ls /" "del /a/key" "log /a" "history /a/key" "diff /a --from 2" \
          "undo /a --to 2 --yes" "backup now" status du "find key" "top --once" "tenant set a --prefix /a/ --quota 1MiB" \
          "tenant list" "tenant export a a.db" "tenant remove a" "migrate finish" "ctl endpoint health --cluster" \
          "ctl snapshot save saved.db" "backup list $backups" "backup get /a/key $backups" "backup save b.db $backups" \
          "restore $backups --data-dir restored"; do
          cairn $line
        done
        stop
        env TMPDIR=/tmp cairn hashkv /mnt/saved.db
        for line in "backup verify $backups" "snapshot status /mnt/data/member/cairn.redb"; do
          cairn $line
          (cd /tmp; cairn $line)
          fails TMPDIR env TMPDIR=/tmp cairn $line
        done
        test -z "$(find . /dev/shm -name '.tmp*')"
    "#);
}

#[test]
#[ignore = "needs root"]
fn a_late_address_is_the_one_that_a_member_advertises() {
    run(r#"
        flags="--cluster-size=1 --listen-client-urls=http://0.0.0.0:2379"
        advertises() { start $flags --join=$1 --data-dir=$1; cairn ctl member list | grep -F "http://$2:2379"; stop; }
        # A machine without a network can be a cluster by itself.
        advertises localhost localhost
        advertises 127.0.0.1 127.0.0.1
        ip address add 10.0.0.1/32 dev lo; advertises 10.0.0.1 10.0.0.1; ip address del 10.0.0.1/32 dev lo
        fails "no IP address with a route" cairn $flags --join=10.0.0.1 --data-dir=new
        # A member keeps the address that it has published.
        advertises 10.0.0.1 10.0.0.1
        # Another network is up first.
        ip link add lan type veth peer name router; ip link set lan up; ip link set router up
        ip address add 192.168.0.1/24 dev lan; ip route add default dev lan
        advertises 10.0.0.1 10.0.0.1
        flags="$flags --advertise-client-urls=http://192.168.0.1:2379"; advertises 10.0.0.1 192.168.0.1
    "#);
}

#[test]
#[ignore = "needs root"]
fn commands_do_not_keep_the_values_in_memory() {
    run(r#"
        peak() {
          python3 -c 'import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, close_fds=False, stdout=sys.stderr)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10)' cairn "$@"
        }
        start --data-dir=data
        cairn tenant set a --prefix /a/ --quota 1GiB
        # 100 MB, in 10,000 keys.
        head -c 10000 /dev/urandom | cairn put /a/0; cairn ctl snapshot save small.db
        value=$(head -c 10000 /dev/urandom | base64 -w0)
        seq 10000 | sed "s|.*|{\"key\":\"/a/&\",\"flags\":0,\"value\":\"$value\"}|" | paste -sd, | sed 's/^/[/; s/$/]/' | cairn import - --yes
        limit=$(($(peak snapshot restore small.db --data-dir=small) + 70))
        fits() { used=$(peak "$@"); test $used -lt $limit; }
        fits tenant export a a.db; stop
        fits hashkv a.db
        # The disk of the WAL needs no room for the database.
        disk wal 140m
        fits snapshot restore a.db --data-dir=new --wal-dir=wal
        fits defrag --data-dir=new
        fits migrate export --data-dir=new --wal-dir=wal --in-place
    "#);
}

#[test]
#[ignore = "needs root"]
fn copies_check_their_room_and_warn_before_they_decompress() {
    run(r#"
        leave() { rm -f small/filler; fallocate -l $(($(df --output=avail -B1 small | tail -1) - $1 * 1000000)) small/filler; }
        disk small 400m; data=--data-dir=small/data; zstd=--compression=zstd
        start $data --backup-url=$backups --backup-compression=zstd
        # 20 MB that shrink to almost nothing.
        for key in $(seq 20); do yes $key | head -c 1000000 | cairn put $key; done
        cairn ctl snapshot save saved.db; cairn backup now; stop
        leave 5
        fails "No space left" cairn defrag $data; cairn defrag $data $zstd
        leave 5
        for line in "defrag $data" "snapshot restore small/data/member/cairn.redb --data-dir=small/new"; do
          fails "No space left" cairn $line; grep "decompressed from 0.* MB to 20.0 MB" error
        done
        fails "stopped writing" cairn restore $backups --data-dir=small/new
        fails "stopped writing" cairn snapshot restore saved.db --data-dir=small/new
        cairn snapshot restore saved.db --data-dir=small/new $zstd; rm -r small/new
        cairn restore $backups --data-dir=new 2> error; grep "decompressing the full backup to 20 MB" error

        # A restore leaves a quarter of the free space.
        leave 29
        cairn snapshot restore saved.db --data-dir=small/new; rm -r small/new
        leave 22
        start $data; fails "stopped writing" cairn ctl defrag; stop; grep decompressed log
        cairn defrag $data 2> error; grep decompressed error
        leave 22
        start $data $zstd; cairn ctl defrag; stop
        leave 50
        start $data; cairn ctl defrag; stop; grep "the database will grow" log
    "#);
}

#[test]
#[ignore = "needs root"]
fn a_container_that_joins_with_a_password_neither_locks_nor_exposes_an_open_cluster() {
    run("
        ip address add 10.0.0.1/32 dev lo
        export ETCD_CLUSTER_SECRET=the-secret-of-this-cluster
        source=http://127.0.0.1:12379
        start --data-dir=data --listen-client-urls=$source --advertise-client-urls=$source
        cairn put key value --endpoints=$source
        replica() {
          CAIRN_IMAGE=1 ETCD_ROOT_PASSWORD=word cairn --name=joined --data-dir=joined --replica-of=http://localhost:2380 \
            --listen-peer-urls=http://127.0.0.1:22380 --initial-advertise-peer-urls=http://127.0.0.1:22380 & member=$!
        }
        replica
        cairn ctl get key | grep value; cairn get key --endpoints=$source | grep value
        # The text depends on whether the connection is closed before or after the request is sent.
        fails Error cairn get key --endpoints=10.0.0.1:2379 --command-timeout=2s --dial-timeout=2s
        cairn user add root:word --endpoints=$source; cairn auth enable --endpoints=$source
        cairn ctl get key --endpoints=10.0.0.1:2379 --user=root:word | grep value
        stop; replica
        cairn auth disable --user=root:word; cairn ctl get key --endpoints=10.0.0.1:2379 | grep value
    ");
}

#[test]
#[ignore = "needs root"]
fn a_password_locks_a_lone_or_restored_member_that_gets_another_address_with_join() {
    run(r#"
        ip address add 10.0.0.1/32 dev lo
        mount -t tmpfs tmpfs /var/lib
        export ETCD_CLUSTER_SECRET=the-secret-of-this-cluster
        data=--data-dir=/var/lib/cairn
        locks() {
          as="env CAIRN_IMAGE=1 ETCD_ROOT_PASSWORD=word" \
            start $data --join=10.0.0.1 --cluster-size=1 --listen-client-urls=http://0.0.0.0:2379
          fails 'user name is empty' cairn ctl get key --endpoints=10.0.0.1:2379
          cairn ctl get key --endpoints=10.0.0.1:2379 --user=root:word | grep value
          stop; rm -r /var/lib/cairn
        }
        start $data --backup-url=$backups
        cairn put key value; cairn backup now; cairn ctl snapshot save saved.db; stop
        locks
        cairn restore $backups $data; locks
        cairn snapshot restore saved.db $data; locks
    "#);
}

/// A standby cannot tell an empty share of its own from a container's volume whose share is not mounted.
#[test]
#[ignore = "needs root"]
fn a_failover_beside_another_empty_share_needs_a_flag_and_then_backs_up_there() {
    run(r#"
        disk share 50m; head -c 32 /dev/urandom | base64 > secret; chmod 600 secret
        flags="--backup-url=file:///mnt/share/etcd --cluster-secret-file=secret"
        start --data-dir=data $flags; cairn put k v; cairn backup now
        client=http://127.0.0.1:3379; peer=http://127.0.0.1:3380; standby=--endpoints=$client
        cairn --name=standby --data-dir=standby --replica-of=http://localhost:2380 $flags \
          --listen-client-urls=$client --advertise-client-urls=$client \
          --listen-peer-urls=$peer --initial-advertise-peer-urls=$peer 2> standby.log &
        until cairn get k $standby | grep -x v; do kill -0 $!; sleep 0.1; done
        stop
        cairn replica promote --failover --dry-run $standby
        umount --lazy share; mount --bind share share
        fails ignore-unreadable-backups cairn replica promote --failover --dry-run $standby
        cairn replica promote --failover --ignore-unreadable-backups $standby
        cairn backup now $standby; test -d share/etcd
    "#);
}
