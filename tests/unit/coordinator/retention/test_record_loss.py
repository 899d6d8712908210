"""P30: after a sudden loss of records, retention keeps the last good snapshot until an operator accepts the loss."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from quiesce.errors import InvalidRequest, RepositoryFull
from quiesce.text import DAY_MS
from quiesce_cli.terminal.main import run
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState
from quiesce_coordinator.scheduling.spec import check_new_spec
from quiesce_coordinator.scheduling.weakening import describe_weakening
from quiesce_coordinator.upkeep import record_loss
from quiesce_coordinator.upkeep.pruner import SnapshotOwner
from quiesce_core.repository import markers, open_repository
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.removal import list_active_pins, pin_snapshot, unpin_snapshot
from quiesce_core.snapshot.lineage import generate_timeline_id
from quiesce_core.snapshot.manifest import DatabaseSummary, ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_draft, new_repository
from tests.support.coordinator.retention import HOUR, START, Coordinator
from tests.support.coordinator.specs import make_spec

pytestmark = pytest.mark.promise("P30", fault="a database loses records")
# In place of a record count: the snapshot does not contain the database.
ABSENT = None


class PolicyWithSnapshots:
    """A policy whose snapshots are named s0, s1 and so on, and contain the database `shop`."""

    def __init__(self, directory: Path) -> None:
        self.coordinator = Coordinator(InProcessCluster(), new_repository(directory))
        self.repository = open_repository(self.coordinator.repository)
        self.copies: list[str] = []
        self._count = 0

    async def create_policy(self, keep_last: int = 2, **settings: Any) -> None:
        self.spec = make_spec(
            "nightly", every_ms=HOUR, retention={"keep_last": keep_last}, copy_to=self.copies, **settings
        )
        states = tuple(CopyState(copy, "s0", index=1 << 40) for copy in self.copies)
        await self.coordinator.policies.put(None, replace(BackupPolicy.from_spec(self.spec, START), copies=states))

    def publish(self, records: int | None, *, after_ms: int = HOUR, **fields: Any) -> None:
        self.coordinator.time_ms += after_ms
        time_ms = self.coordinator.time_ms
        for address in (self.coordinator.repository, *self.copies):
            draft = decode_manifest(make_draft(address, f"s{self._count}", 2, 5))
            shop = DatabaseSummary("shop", id=1, records=records or 0, segments=1, bytes_raw=1)
            manifest = msgspec.structs.replace(
                draft,
                policy="nightly",
                log_position=ManifestPosition(1, self._count + 1, time_ms, 5),
                started_ms=time_ms,
                databases=[] if records is ABSENT else [shop],
                **{"cluster_id": "c1", "complete": True, **fields},
            )
            open_repository(address).publish_manifest(manifest)
        self._count += 1

    async def back_up(self, *counts: int | None, after_ms: int = HOUR) -> None:
        for records in counts:
            self.publish(records, after_ms=after_ms)
            await self.coordinator.keeper.apply_retention("nightly")

    def list_pinned(self) -> list[str]:
        return sorted(pin.subject for pin in list_active_pins(self.repository, START))

    def build_detector(self, **handed_over: int) -> record_loss.LossDetector:
        owner = SnapshotOwner("c1", self.spec, LineageDecisions(handed_over=handed_over))
        return owner.build_loss_detector(self.repository, self.repository.list_snapshots(), START)

    def list_losses(self) -> list[tuple[int, int]]:
        return [(loss.records_before, loss.records_now) for loss in self.build_detector().find_losses()]


@pytest.fixture
def site(tmp_path: Path) -> PolicyWithSnapshots:
    return PolicyWithSnapshots(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("counts", "pinned", "losses"),
    [
        pytest.param([1000, 240, 240, 240], ["s0"], [(1000, 240)], id="mass deletion"),
        pytest.param([1000, 990, 240, 240], ["s1"], [(1000, 240)], id="ordinary deletions before it"),
        pytest.param([1000, 700, 400, 400], ["s0"], [(1000, 400)], id="gradual loss"),
        pytest.param([1000, 400, 100, 0, 0], ["s0"], [(1000, 0)], id="loss that continues"),
        pytest.param([1000, ABSENT, ABSENT, ABSENT], ["s0"], [(1000, 0)], id="dropped"),
        pytest.param([1000, ABSENT, 3, 600], ["s0"], [(1000, 600)], id="dropped and created again"),
        pytest.param([1000, 240, 1000, 800, 800, 800], ["s0"], [], id="records come back"),
        pytest.param([1000, 240, 1000, 1100, 10, 10], ["s3"], [(1100, 10)], id="lost a second time"),
        pytest.param([1000, 500, 500], [], [], id="exactly half"),
        pytest.param([99, 0, ABSENT], [], [], id="tiny database"),
    ],
)
async def test_last_good_snapshot_is_pinned(
    site: PolicyWithSnapshots, counts: list[int | None], pinned: list[str], losses: list[tuple[int, int]]
) -> None:
    await site.create_policy()
    await site.back_up(*counts)
    assert site.list_pinned() == pinned
    assert site.list_losses() == losses
    assert site.coordinator.snapshot_ids() == [*pinned, f"s{len(counts) - 2}", f"s{len(counts) - 1}"]


@pytest.mark.parametrize(("percent", "remaining", "pinned"), [(10, 890, ["s0"]), (80, 240, []), (100, ABSENT, [])])
async def test_policy_sets_the_threshold(
    site: PolicyWithSnapshots, percent: int, remaining: int | None, pinned: list[str]
) -> None:
    await site.create_policy(max_loss_percent=percent)
    await site.back_up(1000, remaining)
    assert site.list_pinned() == pinned


@pytest.mark.parametrize("percent", [0, 101])
def test_threshold_must_be_a_percentage(percent: int) -> None:
    with pytest.raises(InvalidRequest, match="set it to 100"):
        check_new_spec(make_spec("nightly", every_ms=HOUR, max_loss_percent=percent))


@pytest.mark.parametrize(
    ("old", "new", "is_weaker"), [(None, 100, True), (30, None, True), (None, 50, False), (100, None, False)]
)
def test_higher_threshold_is_weaker(old: int | None, new: int | None, *, is_weaker: bool) -> None:
    old_spec = make_spec(every_ms=HOUR, max_loss_percent=old)
    new_spec = make_spec(every_ms=HOUR, max_loss_percent=new)
    assert bool(describe_weakening(old_spec, new_spec)) == is_weaker


async def test_unpinning_accepts_the_loss_but_not_a_later_one(site: PolicyWithSnapshots) -> None:
    await site.create_policy(keep_last=10)
    await site.back_up(10_000, 2400, 500)
    assert unpin_snapshot(site.repository, "s0").accepted_losses == ["database shop (policy nightly)"]
    await site.back_up(500)
    assert (site.list_pinned(), site.list_losses()) == ([], [])
    await site.back_up(100)
    assert (site.list_pinned(), site.list_losses()) == (["s3"], [(500, 100)])


async def test_unpinning_after_a_repair_does_not_accept_a_new_loss(site: PolicyWithSnapshots) -> None:
    await site.create_policy()
    await site.back_up(1000, 240, 1000)
    site.publish(10)
    unpin_snapshot(site.repository, "s0")
    await site.back_up(10)
    assert site.list_pinned() == ["s2"]


async def test_unpinning_several_pins_needs_confirmation(
    site: PolicyWithSnapshots, capsys: pytest.CaptureFixture[str]
) -> None:
    await site.create_policy()
    await site.back_up(1000, 240)
    pin_snapshot(site.repository, "s0", "audit", owner="ann", now_ms=START)
    unpin = ["snapshots", "unpin", "s0", "--repository", site.repository.location]
    assert run(unpin) != 0
    refusal = capsys.readouterr().err
    assert "audit (ann)" in refusal
    assert "accepts the loss of records in database shop" in refusal
    assert (site.list_pinned(), site.list_losses()) == (["s0", "s0"], [(1000, 240)])

    assert run([*unpin, "--yes"]) == 0
    output = capsys.readouterr().out
    assert "Removed the pin: audit (ann)" in output
    assert "Accepted the loss of records in database shop (policy nightly)." in output
    assert (site.list_pinned(), site.list_losses()) == ([], [])


@pytest.mark.parametrize("copier", ["coordinator", "command"])
async def test_accepted_loss_stays_accepted_in_a_copy(site: PolicyWithSnapshots, tmp_path: Path, copier: str) -> None:
    offsite = new_repository(tmp_path / "offsite")
    if copier == "coordinator":
        site.copies.append(offsite)
    await site.create_policy(keep_last=10)
    await site.back_up(1000, 240)
    unpin_snapshot(site.repository, "s0")
    for _ in range(2):
        if copier == "coordinator":
            await site.coordinator.keeper.copy_pins(site.coordinator.repository)
        else:
            assert run(["repository", "copy", site.repository.location, offsite]) == 0
    site.repository = open_repository(offsite)
    assert site.repository.list_snapshot_ids() == {"s0", "s1"}
    assert site.list_losses() == []
    assert len(markers.read_baselines(site.repository.objects, "nightly")) == 1


async def test_baseline_is_removed_when_it_is_no_longer_needed(site: PolicyWithSnapshots) -> None:
    await site.create_policy(keep_last=3)
    await site.back_up(10_000, 2400)
    unpin_snapshot(site.repository, "s0")
    await site.back_up(500)
    unpin_snapshot(site.repository, "s1")
    collect_garbage(site.repository, site.coordinator.time_ms)
    assert [baseline.snapshot_id for baseline in markers.read_baselines(site.repository.objects, "nightly")] == ["s1"]
    assert site.list_losses() == []
    await site.back_up(500, 500)
    assert markers.read_baselines(site.repository.objects, "nightly") == []
    assert site.list_losses() == []


async def test_only_recent_snapshots_and_the_previous_one_are_compared(site: PolicyWithSnapshots) -> None:
    await site.create_policy(keep_last=10)
    await site.back_up(1000, 700, 490, 340, after_ms=30 * DAY_MS)
    assert site.list_pinned() == []
    await site.back_up(100, after_ms=30 * DAY_MS)
    assert site.list_pinned() == ["s3"]


async def test_database_that_the_policy_no_longer_covers_is_not_lost(site: PolicyWithSnapshots) -> None:
    await site.create_policy()
    site.publish(1000)
    site.publish(ABSENT, complete=False)
    assert site.list_losses() == []


async def test_retention_at_a_copy_pins_first(site: PolicyWithSnapshots, tmp_path: Path) -> None:
    site.copies.append(new_repository(tmp_path / "offsite"))
    await site.create_policy(keep_last=1)
    site.publish(1000)
    site.publish(240)
    assert all(decision.keep for decision in await site.coordinator.keeper.plan_retention("nightly"))
    assert site.list_pinned() == [], "a preview changes nothing"
    await site.coordinator.keeper.apply_retention("nightly", site.copies[0])
    assert [pin.subject for pin in list_active_pins(open_repository(site.copies[0]), START)] == ["s0"]


async def test_nothing_is_deleted_while_pinning_fails(
    site: PolicyWithSnapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_arguments: object, **_options: object) -> str:
        raise RepositoryFull(repository="default", detail="the quota is exceeded")

    await site.create_policy(keep_last=1)
    site.publish(1000)
    monkeypatch.setattr(record_loss, "pin_snapshot", refuse)
    with pytest.raises(RepositoryFull):
        await site.back_up(240)
    assert site.coordinator.snapshot_ids() == ["s0", "s1"]
    assert site.list_losses() == [(1000, 240)]


async def test_two_coordinators_leave_one_pin(site: PolicyWithSnapshots) -> None:
    await site.create_policy()
    site.publish(1000)
    site.publish(240)
    slow_detector = site.build_detector()
    slow_detector.find_losses()
    await site.back_up(240)
    slow_detector.pin_good_snapshots()
    assert site.list_pinned() == ["s0"]


async def test_unreadable_baseline_accepts_nothing(site: PolicyWithSnapshots) -> None:
    await site.create_policy()
    await site.back_up(1000, 240)
    unpin_snapshot(site.repository, "s0")
    [(name, _)] = markers.open_baselines(site.repository.objects).list_names()
    site.repository.objects.replace(name, b"forged")
    assert site.list_losses() == [(1000, 240)]


async def test_restored_cluster_compares_old_snapshots_only_after_a_handover(site: PolicyWithSnapshots) -> None:
    await site.create_policy()
    site.publish(1000, cluster_id="original")
    site.publish(240)
    assert site.list_losses() == []
    assert [loss.snapshot_id for loss in site.build_detector(original=1).pin_good_snapshots()] == ["s0"]
    unpin_snapshot(site.repository, "s0")
    assert site.build_detector(original=1).find_losses() == []


@pytest.mark.parametrize(("abandoned_ids", "pinned"), [((), ["s1"]), (("s1",), [])], ids=["deletion", "rollback"])
async def test_counts_are_compared_across_timelines_unless_a_rollback_undid_them(
    site: PolicyWithSnapshots, abandoned_ids: tuple[str, ...], pinned: list[str]
) -> None:
    await site.create_policy()
    await site.back_up(10, 500)
    timeline_id = generate_timeline_id("c1")
    decisions = LineageDecisions(timeline=timeline_id, abandoned_snapshots=frozenset(abandoned_ids))
    site.publish(10, timeline=timeline_id)

    def pin_good_snapshots() -> list[str]:
        owner = SnapshotOwner("c1", site.spec, decisions)
        detector = owner.build_loss_detector(site.repository, site.repository.list_snapshots(), START)
        return [loss.snapshot_id for loss in detector.pin_good_snapshots()]

    assert pin_good_snapshots() == site.list_pinned() == pinned
    for snapshot_id in pinned:
        unpin_snapshot(site.repository, snapshot_id)
    collect_garbage(site.repository, site.coordinator.time_ms)
    assert pin_good_snapshots() == []
