"""Each kind of condition has a case that provokes it for real, and a row in the guide."""

from __future__ import annotations

import re
from pathlib import Path

from coordinator.health.conditions import ConditionKind
from tests.e2e.conditions.condition_cases import CASES


def test_every_kind_is_provoked_on_the_production_fixture() -> None:
    assert {case.kind for case in CASES} == set(ConditionKind)


def test_every_kind_is_in_the_guide(project_root: Path) -> None:
    section = (project_root / "docs/guide/monitoring.md").read_text().split("\n## Conditions\n")[1].split("\n## ")[0]
    assert sorted(re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE)) == sorted(ConditionKind)
