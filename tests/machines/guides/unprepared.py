"""`cairn apply` on machines that are laid out like other systems, record sudo's output, fail and come back."""

import base64
import gzip
import re
import time

from tests.common.suite import until
from tests.machines.guides.applying import Fleet
from tests.machines.guides.deploying import new_machine
from tests.machines.guides.machines import Machine, Site
from tests.machines.guides.pages import RECOVER

# ostree's /usr/local, RHEL's path for sudo, an audit log, and another language.
REARRANGE = """
mv /usr/local /var/usrlocal && ln -s /var/usrlocal /usr/local
printf 'Defaults %s\\n' secure_path=/sbin:/bin:/usr/sbin:/usr/bin log_output > /etc/sudoers.d/site
echo LANG=fr_FR.UTF-8 > /etc/default/locale
"""
# It stands before a command. If the line has the words in /run/accident, it fails or cuts the connection, once.
ACCIDENT = r"""#!/bin/sh
if read -r kind words 2> /dev/null < /run/accident && echo "${0##*/} $*" | grep -q -- "$words"; then
  rm /run/accident
  [ "$kind" = cut ] || exit 1
  kill -9 $(ss -Htnp state established 'sport = :22' | grep -oP 'pid=\K\d+')
fi
PATH=/usr/sbin:/usr/bin exec "${0##*/}" "$@"
"""
SETTINGS = "AWS_SECRET_ACCESS_KEY=sesame-of-the-bucket"
IS_FREE = "flock -n /run/cairn-apply.lock true"


def unprepared(site: Site) -> None:
    cluster, operator = Fleet(site), site.operator
    members = [site.add() for _ in range(3)]
    for machine in members:
        machine.run(REARRANGE)
        for command in ("mv", "tar", "systemctl", "systemd-run"):
            machine.path(f"/var/usrlocal/sbin/{command}").write_text(ACCIDENT)
        machine.run("chmod +x /usr/local/sbin/*")
    operator.run("cairn init 10.0.0.1 10.0.0.2 10.0.0.3 --backup-url file:///srv/backups")
    cluster.set(SETTINGS)
    refuse_unfit_machines(cluster, members)
    create_despite_accidents(cluster, members[2])
    restore = RECOVER.block("Restore with", "systemd-run").commands()[0]
    operator.run(". cairn-cluster/client.env; cairn backup now")
    members[0].run(restore.replace("/var/lib/cairn", "/var/lib/cairn/trial --dry-run"))

    files = "find cairn-cluster -type f -exec ls -i {} + | sort"
    before = operator.run(files)
    cluster.apply()
    assert operator.run(files) == before, "a file of the folder is rewritten"
    revoke_beside_a_full_disk(cluster, members)
    secret = operator.run("(. cairn-cluster/cluster.env; echo $ETCD_CLUSTER_SECRET)").strip()
    for machine in members:
        logs = machine.path("/var/log/sudo-io").rglob("stdout")
        output = b"".join(gzip.decompress(log.read_bytes()) for log in logs if log.stat().st_size)
        words = re.findall(rb"[A-Za-z0-9+/]{16,}", output)
        output += b"".join(base64.b64decode(word + b"==") for word in words if len(word) % 4 != 1)
        assert b"MainPID" in output and b"sesame" not in output and secret.encode() not in output


def refuse_unfit_machines(cluster: Fleet, members: list[Machine]) -> None:
    operator, (first, second, third) = cluster.operator, members
    first.run("systemd-run -q --unit other --socket-property ListenStream=2379 sleep infinity")
    second.run("echo 'nfs.test:/cairn /srv nfs nofail 0 0' > /etc/fstab")
    third.run("ln -s /home /data")
    cluster.set("ETCD_DATA_DIR=/data/cairn", "cairn-cluster/10.0.0.3/cairn.env")
    output = cluster.fail("No machine was changed", "--create --package cairn-*.tar.gz")
    for reason in ("1 has another program that listens", "2 has no working mount", "3 cannot keep its data"):
        assert f"10.0.0.{reason}" in output, output
    operator.run(r"printf 'Host db1\nHostName 10.0.0.1\n' > /root/.ssh/config; cairn init db1 --dir alias")
    cluster.fail("db1 cannot resolve db1", "--create --dir alias")
    for machine in members:
        machine.run("! getent passwd cairn && ! ls /etc/cairn")
    first.run("systemctl stop other.socket && { systemctl stop other || :; }")
    second.run("rm /etc/fstab")
    operator.run("sed -i '$d' cairn-cluster/10.0.0.3/cairn.env")


def create_despite_accidents(cluster: Fleet, victim: Machine) -> None:
    """The victim is the last of the members."""

    def suffer(accident: str, flags: str) -> str:
        victim.run(f"echo {accident} > /run/accident")
        output = cluster.fail("stopped early", flags)
        victim.run("! ls /run/accident")
        until("the lock is free", lambda: victim.attempt(IS_FREE)[0] == 0)
        return output

    create = "--create --package cairn-*.tar.gz"
    for accident in ("fail tar -x", "fail systemd-run"):
        assert "\n    cairn apply --create --package cairn-" in suffer(accident, create)
    # After the last one the machine still starts, and the cluster forms without authentication.
    for accident in ("fail mv", "fail systemctl enable", "fail no-block restart", "cut no-block restart"):
        assert "\n    cairn apply --create" in suffer(accident, "--create")
    until("the cluster forms", lambda: victim.attempt("systemctl is-active cairn")[0] == 0)
    cluster.fail("To finish it, run")
    cluster.apply("--create")
    cluster.operator.run(". cairn-cluster/client.env; cairn auth status | grep true")

    # Only the contents of a file change, so no setting shows that the restart is missing.
    own = "cairn-cluster/10.0.0.3"
    cluster.set("one", f"{own}/credentials")
    cluster.set("AWS_SHARED_CREDENTIALS_FILE=/etc/cairn/credentials", f"{own}/cairn.env")
    suffer("cut mv", "")
    until("it serves", lambda: victim.attempt("systemctl is-active cairn")[0] == 0)
    cluster.set("two", f"{own}/credentials")
    suffer("fail no-block restart", "")
    assert "restart with the installed files" in cluster.apply()


def revoke_beside_a_full_disk(cluster: Fleet, members: list[Machine]) -> None:
    cluster.operator.run("cairn cert client shop --dir cairn-cluster/certs && cairn cert revoke shop")
    members[0].run("mount --bind -o ro /etc/cairn /etc/cairn")
    cluster.fail("The revoked certificates of users are still accepted by 10.0.0.1.")
    ask = "curl -sk --cert certs/shop.crt --key certs/shop.key https://{}:2379/version"
    until(
        "only the failing machine admits the key",
        lambda: [cluster.operator.attempt(ask.format(one.address))[0] == 0 for one in members] == [True, False, False],
    )
    members[0].run("umount /etc/cairn")
    cluster.apply()


def lost_connection(site: Site) -> None:
    """A run keeps its lock at the prompt, and loses it with its network."""
    cluster, operator, machine = Fleet(site), site.operator, new_machine(site)
    operator.run("cairn init 10.0.0.1; mkfifo keys; touch screen")
    operator.run("script -qfec '/usr/bin/cairn apply --create' /dev/null <> keys > screen & first=$!")
    until("it asks", lambda: "this plan?" in operator.run("cat screen"))
    began = time.monotonic()
    while time.monotonic() < began + 55:
        cluster.fail("another cairn apply is running", "--create")
    operator.run("ip link set eth0 down")
    until("the lock ends", lambda: machine.attempt(IS_FREE)[0] == 0, 120)
    status, _ = operator.attempt("ip link set eth0 up; echo y > keys; wait $first")
    assert status == 1 and "session is lost" in operator.run("cat screen"), operator.output()
    machine.run("! ls /etc/cairn/peer.key && ! ls -d /run/cairn-apply.??????")
    cluster.apply("--create")


def returning(site: Site) -> None:
    """A member is off while it is replaced, and boots with an empty disk. Then its address goes to a machine with a name."""
    cluster, operator = Fleet(site), site.operator
    machines = [new_machine(site) for _ in range(4)]
    operator.run("cairn init 10.0.0.1 10.0.0.2 10.0.0.3; . cairn-cluster/client.env")
    cluster.apply("--create")
    machines[2].run("systemctl stop cairn && rm -r /var/lib/cairn/member")
    machines[2].power_off()
    operator.run("cairn init 10.0.0.1 10.0.0.2 10.0.0.4 --remove 10.0.0.3; . cairn-cluster/client.env")
    for _ in range(2):
        assert "Note: 10.0.0.3 was removed from the cluster folder" in cluster.apply()
    machines[2].power_on()
    until("it joins", lambda: machines[2].attempt("systemctl is-active cairn")[0] == 0)
    assert "revoked" not in operator.run("cairn cert list")
    assert "10.0.0.3: stop and disable" in cluster.apply()
    assert operator.run("cairn cert list | grep 10.0.0.3").count("revoked") == 2
    serial = machines[2].run("openssl x509 -noout -serial -in /etc/cairn/peer.crt").strip().removeprefix("serial=")
    for machine in (*machines[:2], machines[3]):
        machine.run(f"openssl crl -inform DER -noout -text -in /etc/cairn/peer-ca.crl | grep {serial}")
    assert "Left out" not in operator.run("cp -R cairn-cluster copy; cairn init --standby 10.0.0.3 --dir copy")
    assert "10.0.0.3" not in operator.run("cairn member list") + cluster.apply()

    machines[2].run("rm -r /var/lib/cairn/member /etc/cairn")
    operator.run("cairn init 10.0.0.1 10.0.0.2 10.0.0.4 m3.test --remove 10.0.0.3")
    assert "disable" not in cluster.apply()
    assert "m3.test" in operator.run("cairn member list")
