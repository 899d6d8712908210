"""A name keeps its meaning across the repositories of a cluster, even if one of them was unreachable."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path

import pytest

from quiesce.errors import AmbiguousLabel, AmbiguousRestorePoint, NameInUse
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.names import find_snapshot_id, resolve_name
from quiesce_core.snapshot.lineage import Lineage
from tests.support.cluster.sites import Site, cut_off_repository, run_sites

pytestmark = [pytest.mark.usefixtures("no_power_is_lost"), pytest.mark.promise("P32")]


@pytest.fixture
def addresses(tmp_path: Path) -> dict[str, str]:
    return {name: open_repository(tmp_path / name, create=True).location for name in ("default", "offsite")}


def run_site(directory: Path, addresses: dict[str, str], scenario: Callable[[Site], Awaitable[None]]) -> None:
    """Run a scenario on a cluster with the database `shop`, and the continuous policy `nightly` in `default`."""

    async def run() -> None:
        site = Site(directory / "site", addresses)
        await site.found(Lineage("production", "shop"))
        try:
            await site.client.raw.create_database("shop")
            window = timedelta(hours=1)
            await site.coordinator.policies.create("nightly", cron="0 0 1 1 *", continuous=window, confirm=True)
            await scenario(site)
        finally:
            await site.stop()

    run_sites(run)


async def back_up(site: Site, label: str = "") -> bool:
    """Return whether the label is ambiguous."""
    await asyncio.sleep(5)
    job = await (await site.coordinator.backups.create(policy="nightly", label=label)).wait()
    await asyncio.sleep(5)
    return job.backup.label_ambiguous


def test_names_in_the_former_repository_stay_in_use(tmp_path: Path, addresses: dict[str, str]) -> None:
    async def move_and_repeat(site: Site) -> None:
        client = site.coordinator

        await back_up(site, "labelled")
        async with site.upkeep.open(RepositoryMonitor):
            await client.restore_points.create("marked")

        await client.policies.update("nightly", repository="offsite", confirm=True)
        await back_up(site)
        async with site.upkeep.open(RepositoryMonitor):
            for name in ("marked", "labelled"):
                with pytest.raises(NameInUse):
                    await client.restore_points.create(name)
            with cut_off_repository(addresses["default"]):
                await client.restore_points.create("unused")
                with pytest.raises(NameInUse):
                    await client.restore_points.create("labelled")
        assert await back_up(site, "marked")
        with pytest.raises(AmbiguousLabel):
            find_snapshot_id(open_repository(addresses["offsite"]), "marked")

    run_site(tmp_path, addresses, move_and_repeat)


def test_names_that_were_repeated_during_an_outage_are_ambiguous(tmp_path: Path, addresses: dict[str, str]) -> None:
    async def repeat_during_outage(site: Site) -> None:
        client = site.coordinator
        await back_up(site, "labelled")
        async with site.upkeep.open(RepositoryMonitor):
            await client.restore_points.create("marked")
        await client.policies.update("nightly", repository="offsite", confirm=True)
        with cut_off_repository(addresses["default"]):
            assert await back_up(site, "labelled")
            async with site.upkeep.open(RepositoryMonitor):
                await client.restore_points.create("marked")

        # No check has told the repositories yet, so the cluster must ask both.
        assert find_snapshot_id(open_repository(addresses["default"]), "labelled")
        with pytest.raises(AmbiguousLabel):
            await client.snapshots.pin("labelled", "a test", repository="default")
        empty_site = Site(tmp_path / "empty", addresses)
        await empty_site.await_restore()
        try:
            for name, repository, error in (
                ("labelled", "default", AmbiguousLabel),
                ("marked", "offsite", AmbiguousRestorePoint),
            ):
                with pytest.raises(error):
                    await client.snapshot_records.open(name, database="shop", repository=repository)
                with pytest.raises(error):
                    await empty_site.coordinator.snapshots.plan_restore(
                        name, members=empty_site.members, repository=repository
                    )
        finally:
            await empty_site.stop()

        await asyncio.sleep(60)
        await site.upkeep.run(RepositoryMonitor)
        for address in addresses.values():
            with pytest.raises(AmbiguousLabel):
                resolve_name(open_repository(address), "labelled")
        with pytest.raises(AmbiguousRestorePoint):
            resolve_name(open_repository(addresses["offsite"]), "marked")

    run_site(tmp_path, addresses, repeat_during_outage)
