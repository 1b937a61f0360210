"""The bad states of a member.

Each is a generator with three parts:

1. It starts the cluster, and yields the member to which the first clients connect. That is the sick one if it serves them.
2. It brings about the state.
3. After the clients have finished, it checks that the state has lasted, so that no comparison is empty.
"""

import contextlib
import dataclasses
import os
import shutil
import signal
from collections.abc import Callable, Iterator

from tests.common.members import Member, initial_cluster
from tests.common.suite import eventually, until
from tests.etcd.sick_member.scene import BALLAST_BYTES, Scene

Parts = Iterator[Member | None]


@dataclasses.dataclass(frozen=True)
class State:
    parts: Callable[[Scene], Parts]
    # If only Cairn has this state, that of etcd with which it is compared.
    in_etcd: str = ""
    # The calls are sent while the state begins, since it ends by itself.
    is_brief: bool = False


def require(is_true: object, what: str) -> None:
    if not is_true:
        raise RuntimeError(f"not true at the end: {what}")


def require_no_leader(scene: Scene) -> None:
    require(not scene.metric(scene.sick, "etcd_server_has_leader"), "the member has no leader")


def require_behind(scene: Scene, revision: int) -> None:
    require(scene.metric(scene.sick, "etcd_debugging_mvcc_current_revision") < revision, "the member is behind")


def start_with_role(scene: Scene, leads: bool) -> Member:
    scene.start_all(leader=scene.sick if leads else scene.healthy)
    return scene.sick


def healthy(scene: Scene) -> Parts:
    scene.start_all()
    yield scene.sick
    yield None
    require(scene.sick.is_healthy(), "the member is healthy")


def stopped(scene: Scene, leads: bool = False) -> Parts:
    yield start_with_role(scene, leads)
    scene.sick.stop()
    yield None


def restarted(scene: Scene) -> Parts:
    scene.start_all()
    yield scene.sick
    scene.sick.stop()
    scene.connect(scene.sick, passes=False)
    scene.sick.start()
    yield None
    require_no_leader(scene)


def new(scene: Scene) -> Parts:
    scene.start_healthy(with_sick=True)
    yield scene.healthy
    scene.connect(scene.sick, passes=False)
    scene.sick.launch(initial_cluster(scene.all))
    yield None
    require(scene.sick.runs() and "ready to serve client" not in scene.sick.output(), "the member waits for its peers")


def cut_off(scene: Scene, leads: bool = False) -> Parts:
    yield start_with_role(scene, leads)
    scene.connect(scene.sick, passes=False)
    yield None
    require_no_leader(scene)


def behind(scene: Scene) -> Parts:
    scene.start_all()
    yield scene.sick
    scene.network.is_slow = True
    revision = scene.write_ballast()
    yield None
    require_behind(scene, revision)


def restarted_behind(scene: Scene) -> Parts:
    scene.start_all()
    yield scene.sick
    scene.sick.stop()
    revision = scene.write_ballast()
    scene.network.is_slow = True
    scene.sick.start()
    yield None
    require_behind(scene, revision)


def snapshot(scene: Scene) -> Parts:
    scene.start_all("--snapshot-count=10", "--snapshot-catchup-entries=10")
    yield scene.sick
    scene.connect(scene.sick, passes=False)
    segments = [*scene.healthy.data.glob("member/wal/*.wal")]
    scene.write_ballast()

    def has_dropped_entries() -> bool:
        scene.ask("kv/put", key=b"ballast/more")
        return not any(file.exists() for file in segments)

    # etcd sends entries only from its memory, and Cairn also from its WAL.
    if scene.is_cairn:
        until("the leader has dropped the entries", has_dropped_entries)
    scene.network.is_slow = True
    scene.connect(scene.sick, passes=True)
    receiving = "etcd_network_snapshot_receive_inflights_total"
    until("the member receives a snapshot", lambda: scene.metric(scene.sick, receiving))
    yield None
    require(scene.metric(scene.sick, receiving), "the member receives a snapshot")


def learner(scene: Scene) -> Parts:
    scene.start_healthy(with_sick=False)
    eventually(lambda: scene.healthy.call("cluster/member/add", peerURLs=[scene.sick.peer], isLearner=True))
    yield scene.healthy
    scene.sick.launch(initial_cluster(scene.all), "--initial-cluster-state=existing").wait_until_ready()
    yield None
    require(scene.metric(scene.sick, "etcd_server_is_learner"), "the member is a learner")


def frozen(scene: Scene, leads: bool = False) -> Parts:
    yield start_with_role(scene, leads)
    scene.sick.child.send_signal(signal.SIGSTOP)
    yield None


def stalled_disk(scene: Scene, leads: bool = False) -> Parts:
    yield start_with_role(scene, leads)
    strace = [os.environ.get("CAIRN_STRACE", "strace"), "-f", "-qq", f"-p{scene.sick.child.pid}"]
    tracer = scene.start("strace", *strace, "-etrace=fsync,fdatasync", "-einject=fsync,fdatasync:delay_enter=600s")
    until("a sync hangs", lambda: "sync(" in tracer.output())
    yield None
    require(tracer.runs(), "the sync hangs")


def alarms(scene: Scene) -> list[str]:
    return [alarm["alarm"] for alarm in scene.ask("maintenance/alarm").get("alarms", [])]


def no_space(scene: Scene) -> Parts:
    scene.start_all(f"--quota-backend-bytes={30 * BALLAST_BYTES}")
    yield scene.sick

    def is_full() -> bool:
        with contextlib.suppress(RuntimeError):
            scene.sick.call("kv/put", key=b"ballast/" + os.urandom(8), value=os.urandom(BALLAST_BYTES))
        return "NOSPACE" in alarms(scene)

    until("the quota is exceeded", is_full)
    yield None
    require("NOSPACE" in alarms(scene), "there is an alarm")


def corrupt(scene: Scene) -> Parts:
    scene.start_all()
    yield scene.sick
    scene.ask("maintenance/alarm", action="ACTIVATE", alarm="CORRUPT", memberID=scene.id_of(scene.sick))
    yield None
    require("CORRUPT" in alarms(scene), "there is an alarm")


def start_with_other_data(scene: Scene, *flags: str) -> None:
    """Changes a value at the sick member. It serves clients until it reaches its second peer, which outvotes it."""
    scene.start_all(*flags)
    scene.sick.call("kv/put", key=b"changed", value=b"the right value")
    scene.sick.stop()
    # Unlike Cairn's database, etcd's has no checksums. The next start converts it back.
    scene.run(scene.binary, "migrate", "export", "--in-place", f"--data-dir={scene.sick.data}")
    database = scene.sick.data / "member/snap/db"
    database.write_bytes(database.read_bytes().replace(b"the right value", b"the wrong value"))
    scene.connect(scene.sick, scene.other, passes=False)
    scene.sick.start()
    scene.sick.wait_until_ready()


def differing(scene: Scene) -> Parts:
    start_with_other_data(scene)
    yield scene.sick
    scene.connect(scene.sick, passes=True)
    until("the member is outvoted", (scene.sick.data / "member/outvoted").exists)
    yield None
    require(scene.sick.runs() and not alarms(scene), "the member runs, and there is no alarm")


def repair(scene: Scene) -> Parts:
    start_with_other_data(scene, "--auto-repair")
    scene.write_ballast()
    until("the member has the ballast", lambda: scene.sick.call("kv/range", key=b"none"))
    yield scene.sick
    scene.network.is_slow = True
    scene.connect(scene.sick, passes=True)
    until("the member has set its data aside", lambda: [*scene.sick.data.glob("member-damaged-*")])
    yield None
    require(scene.sick.runs() and "has repaired itself" not in scene.sick.output(), "the repair goes on")


def joining(scene: Scene) -> Parts:
    scene.start_all("--auto-replace", "--auto-promote")
    revision = scene.write_ballast()
    yield scene.sick
    scene.sick.stop()
    shutil.rmtree(scene.sick.data)
    scene.network.is_slow = True
    scene.sick.launch(f"--join={','.join(member.peer for member in scene.all)}")
    until("the member is a learner", lambda: "isLearner" in str(scene.ask("cluster/member/list")))
    yield None
    require_behind(scene, revision)


def rolled_back(scene: Scene) -> Parts:
    scene.start_all()
    scene.sick.stop()
    image = shutil.copytree(scene.sick.data, scene.folder / "image")
    scene.sick.start()
    scene.sick.wait_until_ready()
    revision = scene.write_ballast()
    yield scene.sick
    scene.sick.stop()
    shutil.rmtree(scene.sick.data)
    image.rename(scene.sick.data)
    scene.network.is_slow = True
    scene.sick.start()
    yield None
    require_behind(scene, revision)


STATES = {
    "healthy": State(healthy),
    "stopped": State(stopped),
    "restarted": State(restarted),
    "new": State(new),
    "cut-off": State(cut_off),
    "cut-off-leader": State(lambda scene: cut_off(scene, leads=True)),
    "behind": State(behind),
    "restarted-behind": State(restarted_behind),
    "snapshot": State(snapshot),
    "learner": State(learner),
    "stopping": State(stopped, is_brief=True),
    "stopping-leader": State(lambda scene: stopped(scene, leads=True), is_brief=True),
    "frozen": State(frozen),
    "frozen-leader": State(lambda scene: frozen(scene, leads=True)),
    "stalled-disk": State(stalled_disk),
    "stalled-disk-leader": State(lambda scene: stalled_disk(scene, leads=True)),
    "no-space": State(no_space),
    "corrupt": State(corrupt),
    "differing": State(differing, in_etcd="stopped"),
    "repair": State(repair, in_etcd="stopped"),
    "joining": State(joining, in_etcd="stopped"),
    "rolled-back": State(rolled_back, in_etcd="stopped"),
}
