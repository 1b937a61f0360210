"""An example. It uses the JSON API so that it needs only pytest; any etcd client connects to the same endpoint."""

import base64
import contextlib
import http.client
import json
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
