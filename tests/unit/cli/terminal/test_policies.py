"""quiesce policies: how options become the fields of a policy, and how a policy is shown."""

from unittest.mock import Mock

import pytest

from quiesce.client.blocking import coordinator as blocking
from quiesce.client.coordinator.policies import PolicySettings
from quiesce.rpc.conversion import to_model
from quiesce.v1.policies_pb2 import NextRun
from quiesce_cli.terminal.commands.backups.policies import create_policy
from quiesce_cli.terminal.main import run
from tests.support.tools.output import HOUR_MS, POLICY, run_json


@pytest.fixture
def policies(monkeypatch: pytest.MonkeyPatch) -> Mock:
    client = Mock()
    client.update.return_value = client.get.return_value = to_model(POLICY)
    monkeypatch.setattr(blocking, "Policies", Mock(return_value=client))
    return client


def test_each_option_names_a_field() -> None:
    names = {str(option.name) for option in create_policy.params if option.expose_value} - {"coordinator", "wait"}
    assert names - {"name"} == PolicySettings.__optional_keys__


def test_update_sends_only_the_given_fields(policies: Mock) -> None:
    options = ["--keep-daily=0", "--missed=run-once", "--copy-to=offsite", "--drill-every=1h", "--no-assertions"]
    assert run(["policies", "update", "nightly", *options]) == 0
    expected = {"keep_daily": 0, "missed": "run-once", "copy_to": ("offsite",), "drill_every": 3600, "assertions": None}
    assert policies.update.call_args.kwargs == {"paused": None, "confirm": False, **expected}


@pytest.mark.parametrize("options", ["", "--drill-cron=@daily --drill-every=1d", "--no-drill --drill-every=1d"])
def test_update_refuses_missing_and_contradicting_options(policies: Mock, options: str) -> None:
    assert run(["policies", "update", "nightly", *options.split()]) == 2
    assert not policies.method_calls


def test_show_has_the_next_runs(policies: Mock, capsys: pytest.CaptureFixture[str]) -> None:
    policies.list_next_runs.return_value = [
        to_model(NextRun(at_ms=POLICY.next_ms + hours * HOUR_MS)) for hours in (0, 24)
    ]
    _, [result] = run_json(capsys, "policies", "show", "nightly")
    assert (result["spec"]["retention"]["daily"], len(result["next_runs"])) == (30, 2)
    assert run(["policies", "show", "nightly"]) == 0
    assert "Later runs:" in capsys.readouterr().out
