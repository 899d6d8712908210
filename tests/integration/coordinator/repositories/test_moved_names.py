"""A name keeps its meaning when the continuous policy moves to another repository."""

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest

from quiesce.errors import AmbiguousLabel, NameInUse
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.names import find_snapshot_id
from quiesce_core.snapshot.lineage import Lineage
from tests.support.cluster.sites import Site, cut_off_repository, run_sites

pytestmark = [pytest.mark.usefixtures("no_power_is_lost"), pytest.mark.promise("P32")]


def test_names_in_the_former_repository_stay_in_use(tmp_path: Path) -> None:
    addresses = {name: open_repository(tmp_path / name, create=True).location for name in ("default", "offsite")}

    async def move_and_repeat(site: Site) -> None:
        client = site.coordinator

        async def back_up(label: str = "") -> bool:
            await asyncio.sleep(5)
            job = await (await client.backups.create(policy="nightly", label=label)).wait()
            await asyncio.sleep(5)
            return job.backup.label_ambiguous

        await site.client.raw.create_database("shop")
        await client.policies.create("nightly", cron="0 0 1 1 *", continuous=timedelta(hours=1), confirm=True)
        await back_up("labelled")
        async with site.upkeep.open(RepositoryMonitor):
            await client.restore_points.create("marked")

        await client.policies.update("nightly", repository="offsite", confirm=True)
        await back_up()
        async with site.upkeep.open(RepositoryMonitor):
            for name in ("marked", "labelled"):
                with pytest.raises(NameInUse):
                    await client.restore_points.create(name)
            with cut_off_repository(addresses["default"]):
                await client.restore_points.create("unused")
                with pytest.raises(NameInUse):
                    await client.restore_points.create("labelled")
        assert await back_up("marked")
        with pytest.raises(AmbiguousLabel):
            find_snapshot_id(open_repository(addresses["offsite"]), "marked")

    async def run() -> None:
        site = Site(tmp_path / "site", addresses)
        await site.found(Lineage("production", "shop"))
        try:
            await move_and_repeat(site)
        finally:
            await site.stop()

    run_sites(run)
