"""Demotion, promotion and fencing with real processes. Most tests repeat a fault that another system had."""

import json
import os
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, read_report, turn_on, wait_for_report, wait_until_restorable
from dev.harness.cluster import Cluster
from dev.harness.s3_proxy import running_proxy
from dev.harness.s3_server import running_s3
from dev.harness.standby import keep_policies_paused, open_standby, read_newest_status, wait_for_standby
from dev.harness.waiting import until
from quiesce.errors import NotAuthenticated, ReadOnlyCluster
from quiesce.records import create
from quiesce.records.changes import WatchToken
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.standby.fencing import sign_marker
from quiesce_core.base import failpoints
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.server.signed_tokens import verify_token
from tests.support.e2e.metrics import scrape
from tests.support.e2e.people import DATABASE, Writer, advanced, check_all, contents, make_database
from tests.support.e2e.shop import Shop
from tests.support.terminal import PseudoTerminal

pytestmark = pytest.mark.promise("P21")
_FAILPOINTS = ("standby.role.before", "standby.role.after")


def accepts_writes(cluster: Cluster) -> bool:
    with cluster.client() as client, suppress(ReadOnlyCluster):
        client.database(DATABASE).write(
            [create({"number": -(uuid.uuid4().int % 2**30), "name": ""}, class_name="Person")]
        )
        return True
    return False


def demote(cluster: Cluster) -> str:
    return str(
        json.loads(Shop(cluster).run("standby", "demote", "--allow-undeclared", "--yes", "--output", "json"))["token"]
    )


def read_refusal(cluster: Cluster, *words: str) -> str:
    answer = Shop(cluster).try_run(*words)
    assert answer.code, answer
    return " ".join(answer.error.split())


def wait_for_condition(cluster: Cluster, kind: Kind, text: str = "") -> None:
    wait_for_report(
        cluster, lambda report: any(found.kind == kind and text in str(found) for found in report.conditions), kind
    )


@contextmanager
def stop_coordinator(cluster: Cluster, failpoint: str = "") -> Iterator[None]:
    """Stop the coordinator during the block, and then start it, perhaps with a failpoint."""
    cluster.coordinator.stop()
    yield
    cluster.coordinator.environment = os.environ | {failpoints.ENVIRONMENT: failpoint}
    cluster.coordinator.start()
    cluster.wait_for_coordinators()


def kill_during(cluster: Cluster, failpoint: str, *words: str) -> None:
    with stop_coordinator(cluster, failpoint):
        pass
    read_refusal(cluster, "standby", *words)
    assert cluster.coordinator.wait(10) < 0
    with stop_coordinator(cluster):
        pass


def switch_under_load(old: Cluster, new: Cluster, first_number: int) -> list[Writer]:
    with old.client() as client:
        writers = [Writer(client, first_number + 100_000 * number) for number in range(3)]
        for writer in writers:
            writer.start()
        try:
            advanced(writers)
            assert not accepts_writes(new)
            Shop(new).run("standby", "promote", "--after", demote(old))
        finally:
            for writer in writers:
                writer.end()
        with new.client() as new_client:
            assert contents(new_client) == contents(client, stale=True)
    assert all(isinstance(error, ReadOnlyCluster) for writer in writers for error in writer.failures)
    assert (accepts_writes(old), accepts_writes(new)) == (False, True)
    return writers


@pytest.mark.long
def test_two_switchovers_under_load_lose_nothing(primary: Cluster, standby: Cluster, tmp_path: Path) -> None:
    """cloudnative-pg/cloudnative-pg#9273. The old primary keeps running, and has a snapshot from after the seed."""
    Shop(primary).run("backup")
    keep_policies_paused(standby)
    writers = switch_under_load(primary, standby, 1_000_000)
    assert "has taken over" in read_refusal(primary, "standby", "cancel-demotion")
    restore = ("restore", "--repository", str(primary.repository), "--data", "restored", "--dry-run", "--at", "end")
    assert "has no snapshot in this repository yet" in read_refusal(primary, *restore)
    Shop(standby).run("policies", "update", CONTINUOUS_POLICY, "--resume")
    wait_until_restorable(standby)
    Shop(standby).run("snapshots", "show", "latest", "--repository", str(primary.repository))
    with open_standby(tmp_path / "back", str(primary.repository), size=1) as back:
        writers += switch_under_load(standby, back, 2_000_000)
        with back.client() as client:
            check_all(writers, contents(client))


@pytest.mark.long
@pytest.mark.promise("P21", fault="the coordinator is killed at each step of a switchover")
def test_switchover_can_be_retried_after_a_crash_at_each_step(primary: Cluster, standby: Cluster) -> None:
    """cloudnative-pg/cloudnative-pg#11074."""
    for failpoint in _FAILPOINTS:
        kill_during(primary, failpoint, "demote", "--allow-undeclared", "--yes")
    token = demote(primary)
    assert demote(primary) == token
    kill_during(primary, _FAILPOINTS[0], "cancel-demotion")
    assert "was cancelled" in read_refusal(standby, "standby", "promote", "--after", token)
    Shop(primary).run("standby", "cancel-demotion")
    token = demote(primary)
    for failpoint in _FAILPOINTS:
        kill_during(standby, failpoint, "promote", "--after", token)
        if failpoint == _FAILPOINTS[0]:
            wait_for_condition(standby, Kind.STANDBY_STOPPED, "To finish the promotion")
        assert "has taken over" in read_refusal(primary, "standby", "cancel-demotion")
    Shop(standby).run("standby", "promote", "--after", token)
    assert (accepts_writes(primary), accepts_writes(standby)) == (False, True)


@pytest.mark.long
def test_lagging_standby_is_not_promoted_and_cancel_restores_writes(primary: Cluster, standby: Cluster) -> None:
    """cloudnative-pg/cloudnative-pg#11110. A damaged file holds the standby back."""
    with stop_coordinator(standby):
        token = demote(primary)
        wait_until_restorable(primary)
        [file] = [path for path in primary.repository.rglob("*.changes") if b"demotions" in path.read_bytes()]
        intact = file.read_bytes()
        file.write_bytes(intact[:-1] + b"?")
    assert "has not caught up" in read_refusal(standby, "standby", "promote", "--after", token, "--wait", "1s")
    wait_for_condition(standby, Kind.STANDBY_STOPPED, file.name)
    Shop(primary).run("standby", "cancel-demotion")
    assert accepts_writes(primary)
    file.write_bytes(intact)
    wait_for_standby(primary, standby)
    wait_for_report(standby, lambda report: not report.conditions, "it is healthy")
    assert scrape(standby.metrics[standby.coordinator_address])["cluster_role"]["standby"] == 1
    # Even without the marker of the cancellation.
    next((primary.repository / "promotions").rglob("*.json")).unlink()
    assert "was cancelled" in read_refusal(standby, "standby", "promote", "--after", token)
    cluster_id, position = WatchToken(token).parts
    mistyped = str(WatchToken(cluster_id, position.previous()))
    assert "was not demoted at" in read_refusal(standby, "standby", "promote", "--after", mistyped)


@pytest.mark.long
def test_unreadable_repository_prevents_promotion(primary: Cluster, standby: Cluster, tmp_path: Path) -> None:
    """wal-g/wal-g#1126. The operator insists, and the old primary is fenced when the repository is back."""
    wait_for_standby(primary, standby)
    with stop_coordinator(primary):
        primary.repository.rename(tmp_path / "away")
        assert accepts_writes(primary)
        assert "has not caught up" in read_refusal(standby, "standby", "promote", "--force", "--yes")
        assert not accepts_writes(standby)
        Shop(standby).run("standby", "promote", "--force", "--without-catch-up", "--yes")
        assert accepts_writes(standby)
        (tmp_path / "away").rename(primary.repository)
    until(lambda: not accepts_writes(primary), 90, "the old primary is fenced", every_s=1)
    wait_for_condition(primary, Kind.CLUSTER_DEMOTED, "replaced it.")
    assert Kind.STATE_UNKNOWN not in {condition.kind for condition in read_report(primary).conditions}
    wait_until_restorable(primary)
    old_id = read_newest_status(primary).cluster_id
    with primary.client() as old, standby.client() as new:
        assert len(contents(old, stale=True).keys() & contents(new).keys()) == 20, "no id is used twice"
        late_ids = contents(old, stale=True).keys() - contents(new).keys()
    primary.kill()
    differences = Shop(standby).try_run(
        "snapshots", "diff", "--at", "end", "--source-cluster", old_id, "--database", DATABASE, "--records"
    )
    assert all(str(rid) in differences.output for rid in late_ids), differences

    # Fail back. The old primary's late writes must not make the choice of source ambiguous.
    Shop(standby).run("policies", "update", CONTINUOUS_POLICY, "--resume")
    wait_until_restorable(standby)
    with open_standby(tmp_path / "back", str(primary.repository), size=1) as back:
        assert accepts_writes(standby)
        wait_for_standby(standby, back)
        with standby.client() as new, back.client() as follower:
            assert contents(follower) == contents(new)


@pytest.mark.long
def test_standby_needs_no_right_to_write_before_its_promotion(tmp_path: Path) -> None:
    with (
        running_s3(tmp_path / "s3") as s3,
        running_proxy(s3.endpoint) as proxy,
        Cluster(tmp_path / "primary", size=1, coordinator_options={"repository": s3.address("shop")}) as primary,
    ):
        open_repository(s3.address("shop"), create=True)
        with primary.client() as client:
            make_database(client)
        turn_on(primary)
        proxy.read_only = True
        with open_standby(tmp_path / "standby", s3.address("shop", proxy.endpoint), size=1) as standby:
            proxy.requests.clear()
            assert accepts_writes(primary)
            wait_for_standby(primary, standby)
            Shop(standby).wait_for_conditions()
            assert "takes no backups" in Shop(standby).try_run("doctor").output
            assert {method for method, _ in proxy.requests} <= {"GET", "HEAD"}
            # Without its marker, the demotion could still be cancelled.
            assert "denied access" in read_refusal(standby, "standby", "promote", "--after", demote(primary))
            assert not accepts_writes(standby)
            # This one cannot fence the old primary, so it must raise an alarm.
            Shop(standby).run("standby", "promote", "--force", "--yes")
            wait_for_condition(standby, Kind.REPOSITORY_UNUSABLE)


def test_promotion_is_refused_before_the_restore_has_ended(tmp_path: Path) -> None:
    """cockroachdb/cockroach#168256. A node that loads a snapshot answers like one that waits for it."""
    with Cluster(tmp_path, size=1, await_restore=True) as waiting:
        waiting.wait_until_awaiting_restore()
        assert "restore" in read_refusal(waiting, "standby", "promote", "--force", "--without-catch-up", "--yes")


def test_forced_promotion_warns_while_the_archive_advances(standby: Cluster) -> None:
    words = ("standby", "promote", "--force", "--coordinator", standby.coordinator_address)
    terminal = PseudoTerminal([sys.executable, "-m", "quiesce_cli", *words])
    try:
        question = terminal.expect("Continue?")
        assert "Later writes may be lost" in question
        assert "The primary may still be running" in question
        terminal.type("n\n")
        terminal.expect("Nothing was changed")
    finally:
        terminal.close()
    assert not accepts_writes(standby)
    assert "backups are not allowed" in read_refusal(standby, "backup")
    assert "Connect to the primary cluster" in read_refusal(standby, "history", "--database", DATABASE)


def test_primary_obeys_only_a_marker_that_is_signed_for_it(primary: Cluster) -> None:
    markers = PromotionMarkers(open_repository(primary.repository), read_newest_status(primary).cluster_id)
    signed = markers.put(sign_marker("another primary", "copied"))
    markers.put(PromotionMarker("unsigned"))
    with pytest.raises(NotAuthenticated, match="exp"):
        verify_token(signed.signature, Path(str(primary.credentials["ca"])).read_bytes())
    assert accepts_writes(primary)
    wait_for_condition(primary, Kind.PROMOTION_UNTRUSTED)
    assert accepts_writes(primary)
    Shop(primary).run("standby", "cancel-demotion", "--force", "--yes")
    until(lambda: Kind.PROMOTION_UNTRUSTED not in str(read_report(primary)), 60, "the condition ends", every_s=1)


@pytest.mark.long
def test_restored_primary_makes_its_standby_obsolete(primary: Cluster, standby: Cluster, tmp_path: Path) -> None:
    primary.kill()
    options = {"repository": str(primary.repository)}
    with (
        stop_coordinator(standby),
        Cluster(tmp_path / "restored", size=1, await_restore=True, coordinator_options=options) as restored,
    ):
        Shop(restored).run("restore", "--at", "end", f"--member=1={restored.addresses}")
        restored.wait_until_serving()
        Shop(restored).run("backup", "--replaces-original")
    wait_for_condition(standby, Kind.STANDBY_STOPPED, "its primary was restored")
    promote = ("standby", "promote", "--force", "--yes")
    assert "This standby is obsolete" in read_refusal(standby, *promote)
    primary.repository.rename(tmp_path / "away")
    assert "This standby is obsolete" in read_refusal(standby, *promote, "--without-catch-up")
    assert not accepts_writes(standby)
