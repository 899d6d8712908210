"""Jobs, snapshots and policies are plain values, and their arguments are checked before a call."""

import copy
import json
import pickle
from datetime import UTC, datetime, timedelta
from typing import Any

import pandas as pd
import pytest
from fastapi.encoders import jsonable_encoder
from pydantic import TypeAdapter

from quiesce import Coordinator, models
from quiesce.errors import InvalidRequest
from quiesce.records import to_json
from quiesce.v1 import jobs_pb2, policies_pb2, users_pb2

STARTED = datetime(2023, 11, 14, 22, 13, 20, 123_000, tzinfo=UTC)
JOB = models.Job.from_proto(
    jobs_pb2.Job(
        id="j1",
        state=jobs_pb2.JOB_STATE_RUNNING,
        started_ms=1_700_000_000_123,
        request_digest=b"\xff",
        progress=jobs_pb2.StepProgress(remaining_ms=1_500),
    )
)


def test_job_has_python_values() -> None:
    assert (JOB.state, JOB.started, JOB.ended, JOB.error) == ("running", STARTED, None, None)
    assert JOB["progress"].remaining == timedelta(seconds=1.5)
    assert repr(JOB).startswith("Job(id='j1', state='running', ")
    assert list(JOB) == list(models.Job.__annotations__)


def test_job_can_be_copied_and_pickled() -> None:
    for clone in (copy.deepcopy(JOB), pickle.loads(pickle.dumps(JOB))):  # noqa: S301
        assert (clone, clone.started, clone.proto) == (JOB, STARTED, JOB.proto)


def test_other_libraries_see_the_fields() -> None:
    assert pd.DataFrame([JOB]).loc[0, "started"] == STARTED
    declared = json.loads(TypeAdapter(models.Job).dump_json(JOB))
    for document in (jsonable_encoder(JOB), json.loads(to_json(JOB)), declared):
        assert document.keys() == JOB.keys()
        assert datetime.fromisoformat(document["started"]) == STARTED


def test_unknown_and_extreme_values_stay_readable() -> None:
    spec: Any = {"name": "nightly", "drain": 99, "continuous_ms": 2**64 - 1}
    policy = models.Policy.from_proto(policies_pb2.Policy(spec=spec, next_ms=2**64 - 1))
    assert (policy.name, policy["drain"], policy["next_run"].year) == ("nightly", "99", 9999)


def test_repr_hides_a_token() -> None:
    assert "secret" not in repr(models.Token.from_proto(users_pb2.Token(token="secret")))  # noqa: S106


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda c: c.policies.create("p", cron="@daily", every=60), "`cron` or `every`, not both"),
        (lambda c: c.policies.create("p", keep_days=7), "unknown setting `keep_days`.*keep_daily"),
        (lambda c: c.policies.create("p", every="1h"), "`every` must be"),
        (lambda c: c.policies.create("p", databases="shop"), "`databases` must be a list"),
        (lambda c: c.policies.update("p"), "nothing to change"),
        (lambda c: c.backups.create(drain="yes"), "one of 'auto', 'always', 'never'"),
        (lambda c: c.recoveries.run("latest", "shop", at=STARTED.replace(tzinfo=None)), "with a time zone"),
    ],
)
def test_wrong_argument_is_named(call: Any, message: str) -> None:
    with Coordinator("localhost:1") as coordinator, pytest.raises(InvalidRequest, match=message):
        call(coordinator)
