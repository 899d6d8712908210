"""etcd over gRPC from Python, to fill it and to check a restore."""

from __future__ import annotations

from collections.abc import Sequence
from types import TracebackType
from typing import Any, Self

import grpc
import grpc.aio

# Compiled when imported; the path is looked up on sys.path, whose first entry is the project's root.
protos: Any
services: Any
protos, services = grpc.protos_and_services("dev/benchmarks/etcd/rpc.proto")

# A member without a leader might never answer.
TIMEOUT_S = 60.0
_OPTIONS = [("grpc.max_receive_message_length", 64 << 20), ("grpc.use_local_subchannel_pool", 1)]


class EtcdClient:
    """A connection to one member."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.aio.insecure_channel(address, options=_OPTIONS)
        self._stub = services.KVStub(self._channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._channel.close()

    async def put_all(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Put all of them as one transaction; etcd takes 128 at most."""
        operations = [protos.RequestOp(request_put=protos.PutRequest(key=key, value=value)) for key, value in pairs]
        answer = await self._stub.Txn(protos.TxnRequest(success=operations), timeout=TIMEOUT_S)
        assert answer.succeeded

    async def get(self, key: bytes) -> bytes:
        answer = await self._stub.Range(protos.RangeRequest(key=key), timeout=TIMEOUT_S)
        assert len(answer.kvs) == 1, f"{key!r} is not there"
        return bytes(answer.kvs[0].value)
