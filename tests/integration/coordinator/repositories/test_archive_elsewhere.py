"""The policy `nightly` writes to `default`, while continuous backup writes to `offsite`."""

import asyncio
import re
import subprocess
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce.errors import (
    ChangesSinceNotArchived,
    LatestLosesWrites,
    OutsideRecoveryWindow,
    RepositoryUnreachable,
    UnknownRepository,
    UnknownSnapshot,
    UnknownTarget,
)
from quiesce.text import escape_to_single_line
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.recovery_job_pb2 import Recovery
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_coordinator.api import forwarding
from quiesce_coordinator.jobs.recovery import child
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_core.repository import open_repository
from quiesce_core.snapshot.lineage import Lineage
from tests.support.cluster.sites import Site, cut_off_repository, run_sites
from tests.support.nodes import entries
from tests.support.nodes.changes import trim

pytestmark = pytest.mark.extended


def run_scenario(directory: Path, scenario: Callable[[Site], Awaitable[None]]) -> None:
    """Run a scenario on a site with one item in its snapshots, and four more in its archive."""

    async def run() -> None:
        addresses = {name: str(directory / name) for name in ("default", "offsite")}
        for address in addresses.values():
            open_repository(address, create=True)
        site = Site(directory / "site", addresses)
        await site.found(Lineage("production", "shop"))
        try:
            await site.client.raw.create_database("shop")
            await site.client.raw.alter_schema("shop", [entries.new_class("Item")])
            await site.client.raw.write("shop", [entries.create("Item")])
            policies = site.coordinator.policies
            await policies.create("live", cron="@yearly", repository="offsite", continuous=3_600, confirm=True)
            await policies.create("nightly", cron="@yearly", confirm=True)
            await asyncio.sleep(1)
            for policy in ("live", "nightly"):
                await (await site.coordinator.backups.create(policy=policy)).wait()
            await site.client.raw.write("shop", [entries.create("Item")] * 4, statement_id=1)
            await wait_for_archive(site)
            await scenario(site)
        finally:
            await site.stop()

    run_sites(run)


async def wait_for_archive(site: Site) -> None:
    await site.coordinator.snapshot_records.get_history("shop", repository="offsite")


async def recover(site: Site, **options: Any) -> Recovery:
    job = await site.coordinator.recoveries.run("latest", "shop", dry_run=True, **options)
    return (await job.wait()).proto.recovery


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_latest_is_checked_against_the_other_archive(tmp_path: Path, is_trimmed: bool) -> None:
    async def scenario(site: Site) -> None:
        await site.client.raw.alter_schema("shop", [SchemaChange(drop_class="Item")])
        await wait_for_archive(site)
        if is_trimmed:
            site.cluster.apply(trim(site.cluster.replica.state.store.state.position))
        for options in ({"policy": "nightly", "classes": ["Item"]}, {"repository": "default", "replace": True}):
            with pytest.raises(LatestLosesWrites) as refusal:
                await recover(site, **options)
            option, statement, _, repository = refusal.value.fields["later"].split()
            assert option == "--before"
            before = RecoveryTarget(before_statement=int(statement, 16))
            assert (await recover(site, at=before, repository=repository, classes=["Item"])).report.records == 5

        def open_default(address: str, **options: Any) -> Any:
            if address.endswith("offsite"):
                raise RepositoryUnreachable(repository=address, detail="the test has cut it off")
            return open_repository(address, **options)

        with (
            mock.patch.object(child, "open_repository", open_default),
            pytest.raises(LatestLosesWrites, match="offsite cannot be read" if is_trimmed else "is now deleted"),
        ):
            await recover(site, policy="nightly", classes=["Item"])

    run_scenario(tmp_path, scenario)


@pytest.mark.parametrize("writer", ["ancestor", "restored"])
def test_restored_cluster_checks_the_snapshot_of_its_ancestor(tmp_path: Path, writer: str) -> None:
    async def scenario(original: Site) -> None:
        await original.stop()
        site = Site(tmp_path / "restored", {name: str(tmp_path / name) for name in ("default", "offsite")})
        await site.await_restore()
        try:
            source = {"at": "end"} if writer == "ancestor" else {"repository": "default", "at": "end"}
            await site.coordinator.snapshots.restore("latest", members=site.members, **source)
            await site.finish_restore()
            if writer == "restored":
                await site.coordinator.policies.update("live", paused=False)
                await asyncio.sleep(1)
                await (await site.coordinator.backups.create(policy="live")).wait()
                await site.client.raw.write("shop", [entries.create("Item")] * 4)
            await site.client.raw.alter_schema("shop", [SchemaChange(drop_class="Item")])
            if writer == "restored":
                await wait_for_archive(site)
                site.cluster.apply(trim(site.cluster.replica.state.store.state.position))
            for options in ({"classes": ["Item"]}, {"replace": True}):
                with pytest.raises(LatestLosesWrites) as refusal:
                    await recover(site, policy="nightly", **options)
                *snapshot_id, option, value, _, repository = refusal.value.fields["later"].split()
                at = value if option == "--at" else RecoveryTarget(before_statement=int(value, 16))
                job = await site.coordinator.recoveries.run(
                    "".join(snapshot_id), "shop", at=at, repository=repository, dry_run=True, **options
                )
                assert (await job.wait()).recovery.report.records == 5
        finally:
            await site.stop()

    run_scenario(tmp_path, scenario)


def test_shell_reads_a_long_selection_as_it_was_given(tmp_path: Path) -> None:
    where = "`a b` IS NULL\n\tOR name = 'Zoë\\'s $HOME'" + " OR n = 1" * 400

    async def scenario(site: Site) -> None:
        await site.client.raw.alter_schema("shop", [SchemaChange(drop_class="Item")])
        with pytest.raises(LatestLosesWrites) as refusal:
            await recover(site, classes=["Item"], where=where)
        before, snapshot = re.findall(r"`quiesce recover ([^`]+)`", escape_to_single_line(str(refusal.value)))
        for command in (before, snapshot):
            words = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {command}"]).decode().split("\0")  # noqa: ASYNC221
            assert words[-7:-1] == ["--database", "shop", "--class", "Item", "--where", where]

    run_scenario(tmp_path, scenario)


def test_end_never_silently_means_the_nightly_snapshot(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        end = {"at": "end", "target_database": "copy"}
        with pytest.raises(OutsideRecoveryWindow, match="lags behind repository offsite"):
            await recover(site, policy="nightly", **end)
        with pytest.raises(OutsideRecoveryWindow, match="lags behind repository offsite"):
            await site.coordinator.drills.run(policy="nightly", at="end")
        with pytest.raises(OutsideRecoveryWindow, match="Repository offsite reaches further"):
            await recover(site, policy="nightly", at="0 seconds ago", target_database="copy")
        with cut_off_repository(str(tmp_path / "offsite")), pytest.raises(OutsideRecoveryWindow, match="newer data"):
            await recover(site, policy="nightly", **end)
        assert (await recover(site, **end)).report.records == 5
        assert (await recover(site, policy="live", **end)).report.records == 5
        named = await recover(site, repository="default", **end)
        assert named.report.records == 1
        assert "lags behind repository offsite" in named.request.point.warnings[-1]

    run_scenario(tmp_path, scenario)


async def create_restore_point(site, name):
    async with site.upkeep.open(RepositoryMonitor):
        return await site.coordinator.restore_points.create(name)


async def count_items(site, snapshot_id="latest", **options):
    database = await site.coordinator.snapshot_records.open(snapshot_id, "shop", **options)
    return len([row async for row in database.query("SELECT FROM Item")])


def test_end_without_a_repository_is_the_newest_data_or_refused(tmp_path):
    async def scenario(site):
        coordinator = site.coordinator
        assert await count_items(site, at="end") == 5
        assert await count_items(site, at="end", repository="default") == 1
        restored = (await coordinator.snapshots.get("latest", at="end")).proto
        newest = await coordinator.snapshot_records.open("latest", "shop", at="end")
        assert restored.origin == newest.origin.proto
        lagging = await coordinator.snapshots.get("latest", at="end", repository="default")
        assert "lags behind repository offsite" in lagging.point.warnings[-1]

        nightly_id = await coordinator.snapshots.find_id("latest")
        for is_continuous in (True, False):
            if not is_continuous:
                await coordinator.policies.delete("live", confirm=True)
            for name, options in ((nightly_id, {}), ("latest", {"source_cluster": "shop"})):
                with pytest.raises(OutsideRecoveryWindow, match='use `repository="offsite"`'):
                    await count_items(site, name, at="end", **options)
                with pytest.raises(OutsideRecoveryWindow, match='use `repository="offsite"`'):
                    await coordinator.recoveries.run(name, "shop", at="end", target_database="copy", **options)
            with pytest.raises(OutsideRecoveryWindow, match='use `repository="offsite"`'):
                await coordinator.drills.run(nightly_id, at="end")

    run_scenario(tmp_path, scenario)


def test_names_are_found_in_the_archive_and_traced_after_its_policy_has_moved(tmp_path):
    async def scenario(site):
        coordinator = site.coordinator
        point = await create_restore_point(site, "point")
        await site.client.raw.write("shop", [entries.create("Item")] * 2, statement_id=2)
        assert len((await coordinator.snapshot_records.get_history("shop", since="point")).statements) == 1
        assert [point.name for point in await coordinator.restore_points.list()] == ["point"]
        undo = await coordinator.recoveries.undo(since="point", database="shop", dry_run=True)
        assert (await undo.wait()).proto.recovery.report.records == 2

        job = await (await coordinator.backups.create(policy="live", label="label")).wait()
        site.cluster.apply(trim(site.cluster.replica.state.store.state.position))
        await coordinator.policies.update("live", repository="default", confirm=True)
        await asyncio.sleep(5)
        await (await coordinator.backups.create(policy="live")).wait()

        hint = 'That backup is in repository offsite, so use `repository="offsite"`'
        requests = [{"snapshot_id": name} for name in ("point", "label", job.snapshot_id)]
        requests += [{"at": at} for at in ("point", point.time, RecoveryTarget(before_statement=1))]
        for request in requests:
            with pytest.raises((UnknownSnapshot, UnknownTarget, OutsideRecoveryWindow), match=hint):
                await count_items(site, **request)
            assert await count_items(site, repository="offsite", **request)
        for call in (coordinator.snapshots.get, coordinator.snapshots.verify, coordinator.drills.run):
            with pytest.raises(UnknownSnapshot, match=hint):
                await call("label")
        with pytest.raises(UnknownSnapshot, match=hint):
            await coordinator.snapshot_records.get_history("shop", since="point")
        with pytest.raises(ChangesSinceNotArchived, match=hint):
            await coordinator.recoveries.undo(since="point", database="shop")
        with pytest.raises(UnknownSnapshot) as misspelt:
            await count_items(site, "piont")
        assert "other_repository" not in misspelt.value.fields

    run_scenario(tmp_path, scenario)


def test_coordinator_that_ignores_new_fields_rejects_the_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(site: Site) -> None:
        coordinator = site.coordinator
        assert {snapshot.policy for snapshot in await coordinator.snapshots.list(policy="live")} == {"live"}
        # Version 0.7.0 takes the mark for a part of the name.
        monkeypatch.setattr(forwarding, "remove_version_mark", lambda _: None)
        for request in (
            partial(coordinator.snapshots.list, policy="live"),
            partial(coordinator.snapshots.plan_restore, "latest", {1: "127.0.0.99:1"}, policy="live"),
            partial(coordinator.backups.create, keep_for=86_400),
            partial(coordinator.drills.run, at="end"),
        ):
            with pytest.raises(UnknownRepository, match="needs a coordinator"):
                await request()
        assert await coordinator.snapshots.list()

    run_scenario(tmp_path, scenario)
