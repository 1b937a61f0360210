"""An example. It uses the JSON API so that it needs only pytest; any etcd client connects to the same endpoint."""

import base64
import contextlib
import http.client
import json
import socket
from typing import Any

import pytest
from cairntest import CairnError, Cluster

JOB = base64.b64encode(b"job").decode()


def test_a_lock_is_lost_when_its_lease_expires(cairn: Cluster) -> None:
    lease = call(cairn, "lease/grant", TTL=600)["ID"]
    key = call(cairn, "lock/lock", name=JOB, lease=lease)["key"]
    is_locked = [{"key": key, "target": "VERSION", "result": "GREATER", "version": 0}]

    cairn.advance(300)
    assert call(cairn, "kv/txn", compare=is_locked).get("succeeded")

    cairn.advance(300)
    assert not call(cairn, "kv/txn", compare=is_locked).get("succeeded")
    call(cairn, "lock/lock", name=JOB)  # The next owner gets the lock at once.


def test_one_lease_expires_while_the_others_stay(cairn: Cluster) -> None:
    holder, other = (call(cairn, "lease/grant", TTL=600)["ID"] for _ in range(2))
    call(cairn, "lock/lock", name=JOB, lease=holder)
    cairn.expire("job")
    assert call(cairn, "lease/leases")["leases"] == [{"ID": other}]


def test_a_held_client_is_served_after_the_release(cairn: Cluster) -> None:
    cairn.hold()
    bypass = cairn.bypass_endpoints[0].removeprefix("http://")
    with contextlib.closing(http.client.HTTPConnection(cairn.host, cairn.port, timeout=60)) as held:
        held.request("POST", "/v3/kv/range", json.dumps({"key": JOB}))
        with contextlib.closing(http.client.HTTPConnection(bypass, timeout=60)) as writer:
            writer.request("POST", "/v3/kv/put", json.dumps({"key": JOB}))
            assert writer.getresponse().status == 200
        cairn.release()
        assert json.load(held.getresponse())["count"] == "1"


def test_a_cluster_listens_on_the_given_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with Cluster(port=port) as cluster:
        assert cluster.port == port
        call(cluster, "kv/put", key=JOB)


def test_every_control_is_accepted(cairn3: Cluster) -> None:
    killed = cairn3.kill()
    assert killed["leader"] not in [None, *killed["affected"]]
    assert cairn3.restart()["affected"] == killed["affected"]
    assert cairn3.pause("follower")["affected"] == cairn3.resume()["affected"]
    assert cairn3.partition("m1")["affected"] == cairn3.heal("m1")["affected"]
    assert cairn3.cut_watches()["cut_watches"] == 0
    cairn3.fill_quota()
    cairn3.free_quota()
    assert cairn3.compact()["compact_revision"] == cairn3.status()["revision"]
    with pytest.raises(CairnError, match="unknown member"):
        cairn3.kill("m4")


def call(cluster: Cluster, path: str, **request: object) -> dict[str, Any]:
    with contextlib.closing(http.client.HTTPConnection(cluster.host, cluster.port, timeout=60)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(request))
        response = connection.getresponse()
        body: dict[str, Any] = json.load(response)
    assert response.status == 200, body
    return body
