"""P30: a kept snapshot stays locked after its first locks have expired, at both sites."""

from pathlib import Path

import pytest

from tests.e2e.conditions.condition_cases import add_startup_code
from tests.support.e2e.production import open_empty_site
from tests.support.repository.locked import (
    build_short_lock_code,
    destroy_unlocked_versions,
    wait_for_first_locks_to_expire,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
# The production fixture locks for one day.
_PERIOD_S = 30


def test_snapshot_older_than_a_lock_period_survives_an_attack_at_both_sites(tmp_path: Path) -> None:
    with open_empty_site(tmp_path) as site:
        site.create()
        for host in site.hosts.values():
            if "coordinator" in host.daemons:
                host.daemons["coordinator"].stop()
                add_startup_code(host, "coordinator", build_short_lock_code(day_s=_PERIOD_S))
        site.restart()
        snapshot_id = site.back_up()

        wait_for_first_locks_to_expire(_PERIOD_S)
        site.kill()
        destroy_unlocked_versions(site.s3, site.repository)
        destroy_unlocked_versions(site.offsite_s3, site.offsite)
        for number, address in enumerate((site.repository, site.offsite)):
            data = str(tmp_path / f"restored-{number}")
            site.run("restore", snapshot_id, "--repository", address, "--data", data, QUIESCE_KEY_FILE=str(site.kit))
