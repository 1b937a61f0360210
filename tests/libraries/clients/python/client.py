# mypy: ignore-errors
"""Puts a key with a lease, reads and watches it by gRPC for Python; the first argument is a gRPC target, such as
127.0.0.1:2379 or unix:/run/etcd.sock."""

import sys

import grpc
from etcd3.etcdrpc import rpc_pb2, rpc_pb2_grpc


def main() -> None:
    channel = grpc.insecure_channel(sys.argv[1])
    limit = 30
    lease = rpc_pb2_grpc.LeaseStub(channel).LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=60), timeout=limit)
    keys = rpc_pb2_grpc.KVStub(channel)
    put = keys.Put(rpc_pb2.PutRequest(key=b"a", value=b"b", lease=lease.ID), timeout=limit)
    read = keys.Range(rpc_pb2.RangeRequest(key=b"a"), timeout=limit)
    assert read.kvs[0].value == b"b", read
    create = rpc_pb2.WatchCreateRequest(key=b"a", start_revision=put.header.revision)
    requests = iter([rpc_pb2.WatchRequest(create_request=create)])
    for answer in rpc_pb2_grpc.WatchStub(channel).Watch(requests, timeout=limit):
        if answer.events:
            break
    print("put, watch and lease work")


main()
