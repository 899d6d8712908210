"""P31 with real daemons. `make test-long PARTS=upgrade` does the same with the last release, which it must build."""

import random
from pathlib import Path

import pytest

from dev.harness.builds import Build
from quiesce_node.levels import LEVEL
from tests.compat.upgrade import builds
from tests.compat.upgrade.rolling import Upgrade
from tests.robustness.crashes.harness import CrashHarness


@pytest.mark.promise("P31", fault="a node is replaced, and rolled back")
def test_node_upgrades_under_load_and_rolls_back(tmp_path: Path) -> None:
    this = Build("this")
    harness = CrashHarness(tmp_path / "cluster", short_timeouts=False)
    upgrade = Upgrade(harness, random.Random(1), this, this)
    with harness:
        upgrade.start_policy(this)
        upgrade.to(builds.next_version(tmp_path / "next"), count=1)
        upgrade.to(this)


@pytest.mark.long
@pytest.mark.promise("P31", fault="each node is replaced, and one is rolled back")
@pytest.mark.timeout(600)
def test_cluster_upgrades_under_load_and_rolls_back_while_its_level_is_held(tmp_path: Path) -> None:
    this = Build("this")
    following = builds.next_version(tmp_path / "next")
    harness = CrashHarness(tmp_path / "cluster", short_timeouts=False)
    upgrade = Upgrade(harness, random.Random(1), this, this)
    with harness:
        upgrade.start_policy(this)
        upgrade.hold_level(True)
        upgrade.to(following)
        upgrade.to(this, count=1)
        upgrade.to(following)
        assert upgrade.level() == LEVEL
        upgrade.hold_level(False)
        upgrade.has(LEVEL + 1)
        upgrade.is_refused(this)
