import asyncio
import random
from types import SimpleNamespace

import pytest

from quiesce.errors import NoAnswer, NotLeader, OutcomeUnknown, StaleVersion, Unavailable
from quiesce.v1.records_pb2 import OpenSessionResponse, Record, WriteResponse
from tests.robustness.chaos.clients import DuplicatingClient
from tests.robustness.chaos.outcomes import DefiniteFailure, Indeterminate, by_client, by_hand
from tests.robustness.chaos.recorder import Recorder

ONE = WriteResponse(index=5)
OTHER = WriteResponse(index=6, written=[Record(version=2)])
MOVED = NotLeader(node_id=1, leader_address="b")
LOST = Unavailable(addresses="a", seconds="1", detail="Socket closed")


class FakeRawClient:
    """Responds to writes with the given responses in order, and then keeps repeating the last one."""

    def __init__(self, answers):
        self.answers = answers
        self.requests = []

    def any_node(self):
        return 1

    async def open_session(self, node):
        return OpenSessionResponse(session_id=9)

    async def write(self, node, request):
        self.requests.append((request.session_id, request.sequence, request.acknowledged_through))
        answer = self.answers[min(len(self.requests), len(self.answers)) - 1]
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.fixture
def recorder(tmp_path):
    return Recorder(tmp_path / "log")


def write_with_duplicates(answers, recorder):
    world = SimpleNamespace(recorder=recorder, watch=SimpleNamespace(leader=lambda: 1))
    raw = FakeRawClient(answers)
    return DuplicatingClient(raw, world, random.Random(1)), raw


async def test_the_same_write_is_sent_several_times(recorder):
    way, raw = write_with_duplicates([ONE], recorder)
    assert (await way.write("d", [])).log_index == ONE.index
    assert (await way.write("d", [])).log_index == ONE.index
    assert set(raw.requests) == {(9, 1, 0), (9, 2, 1)}
    assert len(raw.requests) == 6
    assert recorder.violations == []
    assert recorder.counts["write sent twice", "ok"] == 2


async def test_different_responses_to_one_write_are_a_violation(recorder):
    way, _ = write_with_duplicates([ONE, OTHER], recorder)
    await way.write("d", [])
    assert recorder.violations


async def test_success_and_rejection_of_one_write_are_a_violation(recorder):
    way, _ = write_with_duplicates([ONE, StaleVersion(rid="#1:1", actual=2, expected=1)], recorder)
    await way.write("d", [])
    assert recorder.violations


async def test_write_fails_only_if_every_attempt_definitely_failed(recorder):
    way, _ = write_with_duplicates([MOVED], recorder)
    with pytest.raises(DefiniteFailure):
        await way.write("d", [])
    way, _ = write_with_duplicates([MOVED, LOST], recorder)
    with pytest.raises(Indeterminate):
        await way.write("d", [])
    assert recorder.violations == []


@pytest.mark.parametrize(
    ("error", "by_library", "to_a_node"),
    [
        (OutcomeUnknown(detail="?"), Indeterminate, Indeterminate),
        (MOVED, DefiniteFailure, DefiniteFailure),
        (LOST, Unavailable, Indeterminate),
        # The client raises this only if no attempt can have arrived.
        (NoAnswer(addresses="a", seconds="1", detail="Socket closed"), DefiniteFailure, DefiniteFailure),
        (StaleVersion(rid="#1:1", actual=2, expected=1), StaleVersion, StaleVersion),
    ],
)
async def test_errors_map_to_outcomes(error, by_library, to_a_node):
    async def fail():
        await asyncio.sleep(0)
        raise error

    with pytest.raises(by_library):
        await by_client(fail())
    with pytest.raises(to_a_node):
        await by_hand(fail())
