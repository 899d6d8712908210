"""The limits of client/quiesce/limits.py fit together."""

import pytest

from quiesce import limits


def test_request_memory_is_sum_of_other_limits() -> None:
    places = limits.RECEIVE_SLOTS + limits.RECEIVE_SLOTS_SUSPECT + limits.LATE_REQUESTS + limits.REQUEST_STREAMS
    assert places * limits.MESSAGE_BYTES <= limits.REQUESTS_MEMORY


def test_a_full_batch_fits_a_message() -> None:
    # The framing of an operation: tags, lengths, cluster, class name and position stay below this.
    assert limits.BATCH_BYTES + limits.BATCH_OPERATIONS * 500 <= limits.MESSAGE_BYTES


def test_a_record_fits_a_batch() -> None:
    assert limits.RECORD_BYTES <= limits.BATCH_BYTES


@pytest.mark.parametrize("options", [limits.CHANNEL_OPTIONS, limits.SERVER_OPTIONS])
def test_keepalive_detects_dead_peer_on_both_ends(options: list[tuple[str, int]]) -> None:
    # By default a gRPC server pings after two hours. Until then, a scan with an unreachable client holds its slot.
    chosen = dict(options)
    assert chosen["grpc.keepalive_time_ms"] + chosen["grpc.keepalive_timeout_ms"] <= 15_000
    assert chosen["grpc.keepalive_permit_without_calls"] == 1
