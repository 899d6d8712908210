"""The YAML form of policies."""

from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import FileUnusable
from quiesce.text import DAY_MS, MAX_DURATION_MS
from quiesce.v1.policies_pb2 import MISSED_RUN_ONCE, Policy, PolicySpec, Schedule
from quiesce_cli.terminal.policy_file import format_differences, read_policy_file, to_file_form


def read_specs(directory: Path, text: str) -> list[PolicySpec]:
    (directory / "policies.yaml").write_text(text)
    return [entry.spec for entry in read_policy_file(directory / "policies.yaml")]


def test_values_have_units_and_policies_can_share_settings(tmp_path: Path) -> None:
    text = """
policies:
  - &common
    name: no
    schedule: {every: 1h30m, missed: run-once, retries: 0}
    rate_limit: 50M
    continuous: 7d
  - <<: *common
    name: 007
    continuous: null
"""
    schedule = Schedule(every_ms=5_400_000, missed=MISSED_RUN_ONCE, retries=0)
    assert read_specs(tmp_path, text) == [
        PolicySpec(name="no", schedule=schedule, rate_limit=50_000_000, continuous_ms=7 * DAY_MS),
        PolicySpec(name="007", schedule=schedule, rate_limit=50_000_000),
    ]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("continuous: 3m", "line 4, `continuous`: `3m` is ambiguous"),
        ("retention: {within: 6m}", "line 4, `retention.within`: `6m` is ambiguous"),
        ("rate_limit: 50", "line 4, `rate_limit`: `50` has no unit"),
        ("lease: 30", "line 4, `lease`: `30` is not a duration"),
        ("retention: {daily: -1}", "line 4, `retention.daily`: `-1` is not a number"),
        ("keep-daily: 7", "In a file, it is `retention.daily`"),
        ("retension: {daily: 7}", "Did you mean `retention`"),
        ("paused: false", "cannot pause a policy"),
        ("name: b", "line 4, `name`: this key occurs twice"),
        ("copy_to: offsite", "line 4, `copy_to`: expected a list"),
        ("drain: maybe", "`maybe` is not one of auto, always, never"),
        ("drill: {schedule: {cron: '@daily', every: 1d}}", "specify either `cron` or `every`"),
        ("drill: {schedule: {cron: * * * * *}}", "line 4: this is not valid YAML"),
        ("drill: &loop {<<: *loop}", "it is not a YAML file"),
    ],
)
def test_mistake_is_named_with_its_place(tmp_path: Path, line: str, expected: str) -> None:
    with pytest.raises(FileUnusable) as refusal:
        read_specs(tmp_path, f"policies:\n- name: a\n  schedule: {{every: 1d}}\n  {line}\n")
    assert expected in refusal.value.message()


@pytest.mark.parametrize("text", ["", "# a comment", "- name: a", "policies: a", "policies: []\nother: 1", "\0"])
def test_file_without_a_list_of_policies_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(FileUnusable):
        read_specs(tmp_path, text)


@given(
    name=st.text(min_size=1),
    query=st.text(),
    duration_ms=st.integers(1, MAX_DURATION_MS),
    rate=st.integers(0, 1 << 53),
)
def test_printed_form_is_read_back_exactly(
    tmp_path_factory: pytest.TempPathFactory, name: str, query: str, duration_ms: int, rate: int
) -> None:
    spec = PolicySpec(
        name=name,
        schedule=Schedule(every_ms=duration_ms, retries=0),
        retention={"within_ms": duration_ms},
        drill={"schedule": {"cron": "* * * * *", "zone": "Asia/Tokyo", "jitter_ms": duration_ms}},
        assertions=[{"database": "shop", "query": query}],
        rate_limit=rate,
    )
    form = to_file_form(Policy(spec=spec, paused=True))
    for document in (form, {"policies": [form]}):
        assert read_specs(tmp_path_factory.getbasetemp(), yaml.safe_dump(document)) == [spec]


def test_differences_mark_the_changed_lines() -> None:
    old, new = (PolicySpec(name="a", retention={"daily": days}) for days in (14, 7))
    assert list(format_differences(old, new)) == ["  name: a", "  retention:", "-   daily: 14", "+   daily: 7"]
