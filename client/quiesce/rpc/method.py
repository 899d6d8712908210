"""Represents gRPC methods and calls as objects, so that generic code can route and retry any call.

The generated `methods_pb2.py` defines an `RpcMethod` for each method in the protocol.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from quiesce.records.arguments import build_message

if TYPE_CHECKING:
    import grpc.aio

# The metadata key for the milliseconds that the caller of a stream waits for each message. The server then sends empty
# messages as keepalives, so that a slow step does not look like a dead server.
SILENCE_KEY = "quiesce-silence-ms"


class Idempotency(Enum):
    """Whether a call can be retried after its response was lost. Mirrors the method's `idempotency_level` option."""

    # The call changes nothing.
    READ_ONLY = MethodOptions.NO_SIDE_EFFECTS
    # A retry finds that the change was already made, and returns the same response.
    IDEMPOTENT = MethodOptions.IDEMPOTENT
    # A retry would apply the change twice, or fail because it was already made.
    NOT_IDEMPOTENT = MethodOptions.IDEMPOTENCY_UNKNOWN


@dataclass(slots=True)
class RpcCall[ResponseT: Message]:
    """A call that has not been sent yet, such as `rpc.Policies.Get(name="nightly")`."""

    method: RpcMethod[..., Any, ResponseT]
    # A message, or an asynchronous iterable of messages for an upload.
    request: Any
    # Defaults to the method's idempotency. Override it if it depends on the request.
    idempotency: Idempotency
    # Sent in addition to the metadata of the connection.
    metadata: tuple[tuple[str, str], ...] = ()


class RpcMethod[**Fields, RequestT: Message, ResponseT: Message]:
    """A gRPC method, such as `quiesce.v1.Jobs.Get`. Streaming and idempotency are read from its descriptor."""

    def __init__(self, name: str, request_class: Callable[Fields, RequestT], response_class: type[ResponseT]) -> None:
        self._descriptor = descriptor_pool.Default().FindMethodByName(name)
        self._request_class = request_class
        self.response_class = response_class
        # For error messages.
        self.operation = f"the call {self._descriptor.containing_service.name}.{self._descriptor.name}"
        self.is_stream: bool = self._descriptor.server_streaming
        self.is_upload: bool = self._descriptor.client_streaming
        self.idempotency = Idempotency(self._descriptor.GetOptions().idempotency_level)

    def __call__(self, /, *args: Fields.args, **fields: Fields.kwargs) -> RpcCall[ResponseT]:
        """Build a call from request fields. Raise InvalidRequest, with the field name, if a value is invalid."""
        return self.with_request(build_message(self._request_class, *args, **fields))

    def with_request(self, request: RequestT) -> RpcCall[ResponseT]:
        """Build a call from an existing request message."""
        return RpcCall(self, request, self.idempotency)

    def bind(self, channel: grpc.aio.Channel, *, as_stream: bool = False) -> Any:
        """Return the gRPC callable for this method on a channel, like the one in a generated stub.

        With `as_stream`, a unary response is received as a stream of one message. The server sees no difference.
        """
        create_callable: Any = channel.unary_stream if self.is_stream or as_stream else channel.unary_unary
        if self.is_upload:
            create_callable = channel.stream_stream
        return create_callable(
            f"/{self._descriptor.containing_service.full_name}/{self._descriptor.name}",
            request_serializer=lambda request: request.SerializeToString(),
            response_deserializer=self.response_class.FromString,
        )
