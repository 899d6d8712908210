"""etcd over gRPC from Python."""

from collections.abc import Sequence
from pathlib import Path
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


def build_token_metadata(token: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata that authenticates a call. It is empty without a token."""
    return (("token", token),) if token else ()


class EtcdClient:
    """A connection to one member. It uses TLS if `ca`, the path of a CA certificate, is given."""

    def __init__(self, address: str, *, ca: str = "", token: str = "") -> None:
        if ca:
            credentials = grpc.ssl_channel_credentials(Path(ca).read_bytes())
            self._channel = grpc.aio.secure_channel(address, credentials, options=_OPTIONS)
        else:
            self._channel = grpc.aio.insecure_channel(address, options=_OPTIONS)
        self._metadata = build_token_metadata(token)
        self._stub = services.KVStub(self._channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._channel.close()

    async def put(self, key: bytes, value: bytes) -> None:
        await self._stub.Put(protos.PutRequest(key=key, value=value), timeout=TIMEOUT_S, metadata=self._metadata)

    async def put_all(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Put all of them as one transaction; etcd takes 128 at most."""
        operations = [protos.RequestOp(request_put=protos.PutRequest(key=key, value=value)) for key, value in pairs]
        answer = await self._stub.Txn(protos.TxnRequest(success=operations), timeout=TIMEOUT_S, metadata=self._metadata)
        assert answer.succeeded

    async def get(self, key: bytes) -> bytes:
        answer = await self._stub.Range(protos.RangeRequest(key=key), timeout=TIMEOUT_S, metadata=self._metadata)
        assert len(answer.kvs) == 1, f"{key!r} is not there"
        return bytes(answer.kvs[0].value)
