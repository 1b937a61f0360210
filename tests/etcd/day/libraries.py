# mypy: ignore-errors
"""The three client libraries behind the interface `workloads.Client`, each with its default settings and retries."""

import base64
import itertools
import json
import queue
import subprocess
import threading
from concurrent.futures import Future
from pathlib import Path

import etcd3gw
import grpc
import requests
from etcd3.etcdrpc import rpc_pb2, rpc_pb2_grpc

LEASE_SECONDS = 600


def prefix_end(prefix):
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


def value(block, size):
    return (block * (size // len(block) + 1))[:size].encode()


class Go:
    """etcd's client, in the process of library.go."""

    most_watches, resumes_watches = 1_000, True

    def __init__(self, program: str, endpoints: list[str], encoding: str, ca: Path, block: str):
        scheme = "https" if encoding == "tls" else "http"
        command = [program, encoding, ca, block, *(f"{scheme}://{endpoint}" for endpoint in endpoints)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.ids, self.calls, self.writing = itertools.count(), {}, threading.Lock()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for reply in map(json.loads, self.process.stdout):
            result, deliver = self.calls[reply["id"]]
            if "event" in reply:
                deliver(*reply["event"])
            elif "error" in reply:
                result.set_exception(RuntimeError(reply["error"]))
            else:
                result.set_result(reply["result"])

    def call(self, method, deliver=None, **arguments):
        result, number = Future(), next(self.ids)
        self.calls[number] = result, deliver
        with self.writing:
            self.process.stdin.write(json.dumps({"id": number, "method": method, **arguments}).encode() + b"\n")
            self.process.stdin.flush()
        return result.result()

    def put(self, keys, size):
        self.call("put", keys=keys, size=size)

    def sizes(self, prefix):
        return self.call("sizes", key=prefix)

    def watch(self, prefix, deliver):
        self.call("watch", deliver, key=prefix)

    def lock(self, name):
        key = self.call("lock", key=name)
        return lambda: self.call("unlock", key=key)

    def close(self):
        self.process.stdin.close()
        self.process.wait()


class Grpcio:
    """gRPC for Python, with one connection to each endpoint and all watchers on one stream."""

    most_watches, resumes_watches = 1_000, False

    def __init__(self, endpoints: list[str], encoding: str, ca: Path, block: str):
        target, self.block = f"ipv4:{','.join(endpoints)}", block
        options = [
            ("grpc.lb_policy_name", "round_robin"),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.ssl_target_name_override", "localhost"),
        ]
        if encoding == "tls":
            self.channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(ca.read_bytes()), options)
        else:
            self.channel = grpc.insecure_channel(target, options, grpc.Compression.Gzip if encoding == "gzip" else None)
        self.kv, self.creations, self.created, self.watchers = (
            rpc_pb2_grpc.KVStub(self.channel),
            None,
            queue.Queue(),
            [],
        )

    def call(self, method, request):
        try:
            return method(request, wait_for_ready=True)
        except grpc.RpcError as error:
            raise RuntimeError(error.details()) from None

    def put(self, keys, size):
        puts = [rpc_pb2.PutRequest(key=key.encode(), value=value(self.block, size)) for key in keys]
        if len(puts) == 1:
            self.call(self.kv.Put, puts[0])
        else:
            self.call(self.kv.Txn, rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put) for put in puts]))

    def sizes(self, prefix):
        request = rpc_pb2.RangeRequest(key=prefix.encode(), range_end=prefix_end(prefix).encode())
        return [len(pair.value) for pair in self.call(self.kv.Range, request).kvs]

    def watch(self, prefix, deliver):
        if self.creations is None:
            self.creations = queue.Queue()
            threading.Thread(target=self.read_watches, daemon=True).start()
        self.watchers.append(deliver)
        create = {"key": prefix.encode(), "range_end": prefix_end(prefix).encode(), "start_revision": 1}
        self.creations.put(rpc_pb2.WatchRequest(create_request=create))
        if refusal := self.created.get():
            raise RuntimeError(refusal)

    def read_watches(self):
        try:
            for response in rpc_pb2_grpc.WatchStub(self.channel).Watch(
                iter(self.creations.get, None), wait_for_ready=True
            ):
                if response.created:
                    self.created.put(response.cancel_reason)
                elif response.canceled:
                    self.watchers[response.watch_id](f"canceled: {response.cancel_reason}", -1)
                for event in response.events:
                    self.watchers[response.watch_id](event.kv.key.decode(), len(event.kv.value))
        except grpc.RpcError as error:
            self.created.put(error.details())
            self.watchers[0](error.details(), -1)

    def lock(self, name):
        # The package has no stubs of the lock service. These messages have fields with the same numbers and types.
        grant = rpc_pb2.LeaseGrantRequest(TTL=LEASE_SECONDS)
        lease = self.call(rpc_pb2_grpc.LeaseStub(self.channel).LeaseGrant, grant).ID
        request = rpc_pb2.PutRequest(key=name.encode()).SerializeToString()
        request += rpc_pb2.LeaseGrantRequest(ID=lease).SerializeToString()
        key = rpc_pb2.PutRequest.FromString(self.call(self.channel.unary_unary("/v3lockpb.Lock/Lock"), request)).value
        release = rpc_pb2.PutRequest(key=key).SerializeToString()
        return lambda: self.call(self.channel.unary_unary("/v3lockpb.Lock/Unlock"), release)

    def close(self):
        if self.creations is not None:
            self.creations.put(None)
        self.channel.close()


def encoded(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


class Etcd3gw:
    """OpenStack's client of the JSON gateway. Each watch has a connection and a thread."""

    most_watches, resumes_watches = 40, False

    def __init__(self, endpoints: list[str], block: str):
        session, self.block, self.cancels = requests.Session(), block, []
        session.trust_env = False
        self.clients = [
            etcd3gw.Etcd3Client(*endpoint.split(":"), api_path="/v3/", session=session) for endpoint in endpoints
        ]
        self.turn = itertools.count()

    def call(self, method):
        """The library knows one endpoint. With several, its users turn to the next one if the connection fails."""
        for attempts_left in reversed(range(len(self.clients) ** 2)):
            try:
                return method(self.clients[next(self.turn) % len(self.clients)])
            except etcd3gw.exceptions.ConnectionFailedError:
                if not attempts_left:
                    raise
            except etcd3gw.exceptions.Etcd3Exception as error:
                raise RuntimeError(error.detail_text) from None

    def post(self, path, **body):
        return self.call(lambda client: client.post(client.get_url(path), json=body))

    def put(self, keys, size):
        data = value(self.block, size)
        if len(keys) == 1:
            self.call(lambda client: client.put(keys[0], data))
        else:
            self.post(
                "/kv/txn", success=[{"request_put": {"key": encoded(key), "value": encoded(data)}} for key in keys]
            )

    def sizes(self, prefix):
        return [len(data) for data, _ in self.call(lambda client: client.get_prefix(prefix))]

    def watch(self, prefix, deliver):
        def read():
            for event in events:
                deliver(event["kv"]["key"].decode(), len(event["kv"]["value"]))

        events, cancel = self.call(lambda client: client.watch_prefix(prefix, start_revision=1))
        self.cancels.append(cancel)
        threading.Thread(target=read, daemon=True).start()

    def lock(self, name):
        lease = self.call(lambda client: client.lease(LEASE_SECONDS))
        key = self.post("/lock/lock", name=encoded(name), lease=lease.id)["key"]
        return lambda: self.post("/lock/unlock", key=key)

    def close(self):
        for cancel in self.cancels:
            cancel()
