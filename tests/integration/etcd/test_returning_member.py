"""What is said about a member that comes back between a failed call and its explanation."""

import asyncio
from pathlib import Path

import grpc.aio
import pytest

from orch_etcd.endpoints import EtcdEndpoint, read_tls_files
from orch_proto.etcd_pb2 import RangeRequest
from orch_proto.etcd_pb2_grpc import KVStub
from support.etcd_server import EtcdServer


def test_the_error_does_not_quote_grpc(tmp_path: Path) -> None:
    """The member was unreachable, which the error says in plain words."""
    etcd = EtcdServer(tmp_path)

    async def fail() -> tuple[EtcdEndpoint, grpc.aio.AioRpcError]:
        endpoint = EtcdEndpoint(etcd.endpoints[0], read_tls_files(etcd.spec()))
        async with endpoint.channel as channel:
            with pytest.raises(grpc.aio.AioRpcError) as failure:
                await KVStub(channel).Range(RangeRequest(key=b"key"), timeout=30)
        return endpoint, failure.value

    endpoint, failure = asyncio.run(fail())
    with etcd:
        assert endpoint.explain(failure).reason == "was unreachable a moment ago"
