"""Follows the guides that set up a cluster. What their prose says between the blocks is done here."""

import secrets

from tests.machines.guides.machines import PACKAGES, Machine, Site, at_once
from tests.machines.guides.pages import BY_HAND
from tests.machines.guides.witness import Witness

SETTINGS = "/etc/cairn/cairn.env"
SECRET = secrets.token_hex(32)
START = BY_HAND.block("Start the members", "systemctl")
ADD_USER = BY_HAND.block("Install", "useradd")
SETTINGS_BLOCK = BY_HAND.block("Configure", "ETCD_JOIN")
TEST = BY_HAND.block("Start the members", "cairn status")


def download(site: Site, machine: Machine, folder: str = "current") -> None:
    machine.run(f"rm -f *.deb && ln -sf {site.packages}/{folder}/* .")


def link_package(site: Site, machine: Machine) -> None:
    """Installs the Debian package without dpkg, and its binary as a link, which saves a second of CPU time."""
    files = f"{PACKAGES}/unpacked"
    machine.execute(ADD_USER)
    machine.run(f"ln -s {files}/usr/bin/cairn /usr/bin/ && cp -r {files}/usr/lib /usr/")
    machine.run(f"cp -r {files}/etc / && {files}/DEBIAN/postinst configure")


def new_machine(site: Site) -> Machine:
    """A machine that has Cairn already."""
    machine = site.add()
    link_package(site, machine)
    return machine


def install(site: Site, how: str, folder: str = "current") -> Machine:
    """A machine that gets Cairn by the guide's block that contains `how`."""
    machine = site.add()
    download(site, machine, folder)
    machine.execute(ADD_USER)
    machine.execute(BY_HAND.block("Install", how))
    return machine


def configure(*machines: Machine) -> None:
    for machine in machines:
        machine.append(SETTINGS, SETTINGS_BLOCK)
        machine.run(f"sed -i s/replace-me/{SECRET}/ {SETTINGS} && chown cairn: /srv/backups")


def install_certificates(site: Site) -> None:
    first, *others = site.machines
    first.execute(BY_HAND.block("Add TLS", "cairn cert"))
    for machine in [*others, site.operator]:
        machine.run(f"cp -r {first.home}/certs .")
    for machine in site.machines:
        machine.execute(BY_HAND.block("Add TLS", "sudo install"))


def configure_tls(site: Site) -> None:
    install_certificates(site)
    for machine in site.machines:
        machine.append(SETTINGS, BY_HAND.block("Add TLS", "ETCD_CERT_FILE"))


def check_tls(site: Site, witness: Witness) -> None:
    """The guide's test passes, and the ports for clients and peers admit nobody without a certificate."""
    first = site.machines[0]
    first.execute(BY_HAND.block("Add TLS", "export"))
    first.execute(TEST)
    witness.check_cluster(site.machines, "https")
    for url in (f"{scheme}://{first.address}:{port}" for scheme in ("http", "https") for port in (2379, 2380)):
        status, output = site.operator.attempt(f"curl -fsSk {url}/version")
        assert status != 0, f"{url} responds without a certificate: {output}"


def own_ca(site: Site) -> None:
    machines = [new_machine(site) for _ in range(3)]
    first = machines[0]
    first.append(SETTINGS, SETTINGS_BLOCK)
    first.attempt(START.text)
    assert "does not contain a valid cluster secret" in first.journal(), "the placeholder is accepted as a secret"
    # systemd would restart it with half of the new settings.
    first.run("systemctl stop cairn")

    configure(*machines)
    configure_tls(site)
    machines[1].run("mount --mkdir -t tmpfs disk /var/lib/cairn-wal && mkdir /var/lib/cairn-wal/lost+found")
    machines[1].execute(BY_HAND.block("Configure", "WAL_DIR"))
    at_once(machines, START)
    machines[1].run("ls /var/lib/cairn-wal/*.wal")
    witness = Witness(site.operator)
    check_tls(site, witness)
    first.run("cairn backup now && cairn backup verify file:///srv/backups")


def configuration_file(site: Site) -> None:
    machines = [new_machine(site) for _ in range(3)]
    install_certificates(site)
    for machine in machines:
        machine.append("/etc/cairn/cairn.yaml", BY_HAND.block("Use", "data-dir"))
        machine.run(f"echo ETCD_CONFIG_FILE=/etc/cairn/cairn.yaml >> {SETTINGS} && chown cairn: /srv/backups")
        machine.run(f"echo {SECRET} | install -o cairn -m 0400 /dev/stdin /etc/cairn/secret")
    at_once(machines, START)
    check_tls(site, Witness(site.operator))
    machines[0].run("test -d /var/lib/cairn/member && cairn backup now")


def wal_elsewhere(site: Site) -> None:
    """The error names the setting, and that helps."""
    machine = new_machine(site)
    machine.run(f"install -d -o cairn /var/lib/wal && echo ETCD_WAL_DIR=/var/lib/wal >> {SETTINGS}")
    assert machine.attempt(START.text)[0] != 0 and "ReadWritePaths=" in machine.journal()
    machine.run("SYSTEMD_EDITOR='sed -i /^ReadWritePaths/aReadWritePaths=/var/lib/wal' systemctl edit --full cairn")
    machine.execute(START)
