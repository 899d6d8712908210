"""quiesce policies: how options become the fields of a policy, and how a policy is shown."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from quiesce.client.coordinator import blocking
from quiesce.v1.policy_pb2 import NextRun, PolicySpec
from quiesce_tools.cli.commands.backups.policies import create_policy
from quiesce_tools.cli.main import run
from tests.support.tools.output import HOUR_MS, POLICY, run_json


@pytest.fixture
def policies(monkeypatch: pytest.MonkeyPatch) -> Mock:
    client = Mock()
    client.update.return_value = client.get.return_value = POLICY
    monkeypatch.setattr(blocking, "Policies", Mock(return_value=client))
    return client


def test_each_option_names_a_field() -> None:
    names = {str(option.name) for option in create_policy.params if option.expose_value} - {"coordinator"}
    assert FieldMask(paths=[name.replace("__", ".") for name in names]).IsValidForDescriptor(PolicySpec.DESCRIPTOR)


def test_update_sends_only_the_given_fields(policies: Mock) -> None:
    options = ["--keep-daily=0", "--missed=run-once", "--copy-to=offsite", "--drill-every=1h", "--no-assertions"]
    assert run(["policies", "update", "nightly", *options]) == 0
    _, spec, paths = policies.update.call_args.args
    assert set(paths) == {"retention.daily", "schedule.missed", "copy_to", "drill.schedule.every_ms", "assertions"}
    assert spec == PolicySpec(
        retention={},
        schedule={"missed": "MISSED_RUN_ONCE"},
        copy_to=["offsite"],
        drill={"schedule": {"every_ms": HOUR_MS}},
    )


@pytest.mark.parametrize(
    "options", ["", "--resume --zone=UTC", "--drill-cron=@daily --drill-every=1d", "--no-drill --drill-every=1d"]
)
def test_update_refuses_missing_and_contradicting_options(policies: Mock, options: str) -> None:
    assert run(["policies", "update", "nightly", *options.split()]) == 2
    assert not policies.method_calls


def test_show_has_the_next_runs(policies: Mock, capsys: pytest.CaptureFixture[str]) -> None:
    policies.list_next_runs.return_value = [NextRun(at_ms=POLICY.next_ms + hours * HOUR_MS) for hours in (0, 24)]
    _, [result] = run_json(capsys, "policies", "show", "nightly")
    assert (result["spec"]["retention"]["daily"], len(result["next_runs"])) == (30, 2)
    assert run(["policies", "show", "nightly"]) == 0
    assert "Later runs:" in capsys.readouterr().out
