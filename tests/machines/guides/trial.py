"""With --run, a bash script runs in place of the guides, as root on the operator's machine. Its exit code is returned.

  scripts/test/system exec guides --machines 3 --run trial.sh

The machines m1, m2, ... have neither Cairn nor its user, and share /srv/backups. `ssh 10.0.0.1` or `ssh m1.test` logs in as
`admin`, who may use sudo. The script has `cairn`, etcd's `etcdctl`, `expect`, and the .deb and the archive in ~/current and
~/earlier. It can use these commands:

  machine off m1              cut the power
  machine on m1               boot it again
  machine rebuild m1          replace it by an empty machine, whose new host key is known
  machine password m1 WORD    make sudo ask for this password
  machine run m1 'COMMAND'    run a command there as root, without ssh and sudo
  machine add                 boot one more
"""

import os
import pathlib
import subprocess
import threading
import traceback

from tests.machines.guides.deploying import link_package
from tests.machines.guides.machines import Site
from tests.machines.guides.shells import FAILURES
from tests.machines.guides.witness import etcd_program

CLIENT = r"""#!/bin/bash
request=$(mktemp -dp /run)
printf '%s\0' "$@" > $request/words
mkfifo $request/status
echo $request > /run/requests
read -r status < $request/status
cat $request/output
exit $status
"""


def perform(site: Site, words: list[str]) -> tuple[int, str]:
    machines = {name: one for one in site.machines for name in (one.name, one.address, one.dns_name)}
    match words:
        case ["off", name]:
            machines[name].power_off()
        case ["on", name]:
            machines[name].power_on()
        case ["rebuild", name]:
            machines[name].rebuild()
        case ["password", name, password]:
            machines[name].require_sudo_password(password)
        case ["run", name, *command]:
            return machines[name].attempt(f"({' '.join(command)})")
        case ["add"]:
            site.add()
        case _:
            return 2, __doc__
    return 0, ""


def serve(site: Site, requests: int) -> None:
    for line in os.fdopen(requests):
        request = site.operator.path(line.strip())
        try:
            status, output = perform(site, (request / "words").read_text().split("\0")[:-1])
        except FAILURES:
            status, output = 1, traceback.format_exc(0)
        (request / "output").write_text(output)
        (request / "status").write_text(f"{status}\n")


def run(site: Site, count: int, script: pathlib.Path) -> int:
    site.visible.append(script)
    for _ in range(count):
        site.add()
    operator = site.operator
    link_package(site, operator)
    operator.path("/usr/local/bin/machine").write_text(CLIENT)
    operator.run(f"chmod +x /usr/local/bin/machine && ln -s {etcd_program('etcdctl')} /usr/local/bin/")
    operator.run(f"mkfifo /run/requests && ln -s {site.packages}/{{current,earlier}} .")
    requests = os.open(operator.path("/run/requests"), os.O_RDWR)
    threading.Thread(target=serve, args=(site, requests), daemon=True).start()
    # Unlike `call`, this does not kill nsenter at an interruption. The machine could not end without it.
    return subprocess.Popen([*operator.inside(), "bash", script], start_new_session=True).wait()
