# mypy: ignore-errors
"""Runs the cells of experience.py with gRPC for Python.

By default that library sends everything to the first endpoint that completes a handshake, and repeats no call. So all cells can
share a channel, and all their calls reach the sick member if it accepts clients.
"""

import itertools
import json
import os
import sys
import threading
import time

import grpc
from etcd3.etcdrpc import rpc_pb2, rpc_pb2_grpc

FLAGS = {"any": [], "leader": [("hasleader", "true")]}
# The seconds before a stream that has failed is opened again.
PAUSE = 0.2
OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    # By default the next endpoint is tried after 250 ms, which a busy machine can need for a handshake.
    ("grpc.happy_eyeballs_connection_attempt_delay_ms", 1_500),
]
records = []


def start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Client:
    def __init__(self, age, endpoints, long_lease):
        self.age, self.long_lease = age, long_lease
        self.channel = grpc.insecure_channel(f"ipv4:{','.join(endpoints)}", OPTIONS)
        self.connected = grpc.channel_ready_future(self.channel)

    def record(self, operation, flag, **fields):
        result = {"age": self.age, "operation": operation, "flag": flag, "error": "", "done": False, **fields}
        records.append(result)
        return result

    def lock(self, name, **options):
        """Returns the lock's key. The package has no stubs of this service, so messages with the same fields stand in."""
        request = rpc_pb2.PutRequest(key=name).SerializeToString()
        request += rpc_pb2.LeaseGrantRequest(ID=self.long_lease).SerializeToString()
        return rpc_pb2.PutRequest.FromString(self.channel.unary_unary("/v3lockpb.Lock/Lock")(request, **options)).value

    def call(self, operation, key, **options):
        """Returns the revision of a read."""
        kv, put = rpc_pb2_grpc.KVStub(self.channel), rpc_pb2.PutRequest(key=key)
        if operation == "put":
            kv.Put(put, **options)
        elif operation == "txn":
            is_absent = rpc_pb2.Compare(key=key, version=0)
            kv.Txn(rpc_pb2.TxnRequest(compare=[is_absent], success=[rpc_pb2.RequestOp(request_put=put)]), **options)
        elif operation == "lock":
            release = rpc_pb2.PutRequest(key=self.lock(key, **options)).SerializeToString()
            self.channel.unary_unary("/v3lockpb.Lock/Unlock")(release, **options)
        else:
            read = rpc_pb2.RangeRequest(key=key, serializable=operation == "serializable")
            return kv.Range(read, **options).header.revision
        return 0

    def call_often(self, operation, flag, moments, seconds):
        for number, moment in enumerate(moments):
            time.sleep(max(0, moment - time.monotonic()))
            result, key = self.record(operation, flag), f"calls/grpcio-{self.age}-{operation}-{flag}-{number}".encode()
            try:
                revision = self.call(operation.removeprefix("patient-"), key, metadata=FLAGS[flag], timeout=seconds)
                result.update(revision=revision, done=True)
            except grpc.RpcError as error:
                result["error"] = error.details()

    def stream(self, method, flag, request, interval):
        """Sends a request now and after each interval, and yields the responses. The stream never closes its side."""
        ended = threading.Event()

        def requests():
            yield request
            while not ended.wait(interval):
                yield request

        try:
            yield from method(requests(), metadata=FLAGS[flag])
        finally:
            ended.set()

    def watch(self, flag, revision, responded):
        """Opens the watch again after an error. The record has that error until a member accepts the watch."""
        result = self.record("watch", flag, revision=revision + 1, events=[])
        while True:
            after = max(result["events"], default=revision)
            create = {"key": b"events/", "range_end": b"events0", "start_revision": after + 1}
            request = rpc_pb2.WatchRequest(create_request=create)
            try:
                for response in self.stream(rpc_pb2_grpc.WatchStub(self.channel).Watch, flag, request, None):
                    result["error"] = f"canceled: {response.cancel_reason}" if response.canceled else ""
                    result["events"] += [event.kv.mod_revision for event in response.events]
                    responded.release()
            except grpc.RpcError as error:
                result["error"] = error.details()
            time.sleep(PAUSE)

    def renew(self, flag, ttl, healthy, responded):
        """`healthy` grants the lease, so that the cell counts only renewals."""
        result = self.record("renew", flag, lease=0)
        try:
            result["lease"] = rpc_pb2_grpc.LeaseStub(healthy.channel).LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=ttl)).ID
        except grpc.RpcError as error:
            result["error"] = error.details()
            return
        request = rpc_pb2.LeaseKeepAliveRequest(ID=result["lease"])
        while True:
            try:
                for _ in self.stream(rpc_pb2_grpc.LeaseStub(self.channel).LeaseKeepAlive, flag, request, ttl / 3):
                    responded.release()
            except grpc.RpcError:
                time.sleep(PAUSE)

    def wait(self, flag):
        result = self.record("wait", flag)
        try:
            self.lock(f"gates/grpcio-{flag}".encode(), metadata=FLAGS[flag])
            result["done"] = True
        except grpc.RpcError as error:
            result["error"] = error.details()

    def open_streams(self, command, healthy):
        """Returns a semaphore for each stream, which its responses release."""
        semaphores = []
        for flag in FLAGS:
            watching, renewing = threading.Semaphore(0), threading.Semaphore(0)
            start(self.watch, flag, command["revision"], watching)
            start(self.renew, flag, command["ttl"], healthy, renewing)
            semaphores += [watching, renewing]
        return semaphores


def main():
    settings = json.loads(sys.argv[1])
    endpoints = settings["endpoints"]
    for command in map(json.loads, sys.stdin):
        if command["command"] == "connect":
            healthy = Client("", endpoints[-1:], command["lease"])
            old = Client("old", dict.fromkeys([command["first"], *endpoints]), command["lease"])
            for responded in old.open_streams(command, healthy):
                responded.acquire()
            for flag in FLAGS:
                start(old.wait, flag)
        elif command["command"] == "add":
            new = Client("new", endpoints, old.long_lease)
        elif command["command"] == "call":
            new.open_streams(command, healthy)
            threads, began = [], time.monotonic()
            cells = list(itertools.product((old, new), ["put", "get", "serializable", "txn", "lock"], FLAGS))
            for index, (client, operation, flag) in enumerate(cells):
                turns = [number + index / len(cells) for number in range(command["calls"])]
                moments = [began + turn * command["interval"] for turn in turns]
                threads.append(start(client.call_often, operation, flag, moments, settings["deadline"]))
            for client, operation, flag in itertools.product((old, new), ["patient-put", "patient-get"], FLAGS):
                threads.append(start(client.call_often, operation, flag, [began], settings["patientDeadline"]))
            for thread in threads:
                thread.join()
        print(json.dumps(records), flush=True)
    # An ordinary exit would wait for the open streams.
    os._exit(0)
