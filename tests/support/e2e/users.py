"""Calls and commands with the token of a user."""

import json
import os
from pathlib import Path
from typing import Any, cast

import grpc

from dev.harness.cli import quiesce

COORDINATOR_SERVICES = (
    "Jobs",
    "Backups",
    "Snapshots",
    "SnapshotRecords",
    "Policies",
    "Retention",
    "Drills",
    "Recoveries",
    "RestorePoints",
    "OrientDbFiles",
    "Conditions",
    "Standby",
)


def run_json(*arguments: str) -> Any:
    answer = quiesce(*arguments, "--output=json")
    assert answer.code == 0, answer.error
    return json.loads(answer.output.splitlines()[-1])


def is_accepted(address: str, authority: Path, token: str) -> bool:
    """Return whether a node accepts a token. The caller trusts the node, so only the token decides."""
    credentials = grpc.ssl_channel_credentials(authority.read_bytes())
    with grpc.secure_channel(address, credentials) as channel:
        who_am_i: Any = channel.unary_unary("/quiesce.v1.Users/WhoAmI")
        try:
            who_am_i(b"", metadata=(("authorization", f"Bearer {token}"),), timeout=20)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNAUTHENTICATED:
                raise
            return False
    return True


def channel_to(address: str) -> grpc.Channel:
    credentials = grpc.ssl_channel_credentials(Path(os.environ["QUIESCE_CA"]).read_bytes())
    return grpc.secure_channel(address, credentials)


def refusal(channel: grpc.Channel, method: str, token: str) -> grpc.StatusCode | None:
    """Call a method with an empty request, and return the status with which it is refused."""
    metadata = (("authorization", f"Bearer {token}"),) if token else ()
    call: Any = channel.stream_stream(method)(cast("Any", iter([b""])), metadata=metadata, timeout=20)
    return read_refusal(call)


def read_refusal(call: Any) -> grpc.StatusCode | None:
    """Return the status with which a streaming call is refused, or None if it sends a response."""
    try:
        next(call, None)
    except grpc.RpcError:
        code: grpc.StatusCode = call.code()
        return code
    call.cancel()
    return None
