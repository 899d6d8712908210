"""Which repository and recovery point a request means, if there are several repositories or policies."""

import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot, write_archive
from quiesce import errors
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import parse_target
from quiesce.v1.node_pb2 import RestoreNodeRequest
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_cli.option_names import format_choices
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.removal import remove_for_operator
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point
from quiesce_core.repository.snapshots.restore_plan import PlannedRestore, plan_restore
from quiesce_core.repository.storage.storage import format_manifest_name
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor, Takeover
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = pytest.mark.usefixtures("no_power_is_lost")

END = RecoveryTarget(end=True)
type Repositories = dict[str, Any]


@pytest.fixture
def repositories(tmp_path: Path) -> Repositories:
    return {name: open_repository(tmp_path / name, create=True) for name in ("default", "offsite")}


def back_up(repository: Repository, first: int, last: int, cluster_id: str = "shop", **fields: Any) -> None:
    """Publish a snapshot at the log index `first`, and archive one change for each later index up to `last`."""
    publish_empty_snapshot(repository, cluster_id, first, **{"cluster_name": "shop", **fields})
    if last > first:
        changes = [make_change(index) for index in range(first + 1, last + 1)]
        write_archive(repository, cluster_id, changes, after=ChangePosition(first))


def at_second(second: float) -> RecoveryTarget:
    return RecoveryTarget(time_ms=START_MS + round(second * 1000))


def choose(repositories: Repositories, name: str = "latest", target: Any = None, **fields: Any) -> tuple[str, str, int]:
    """Return the repository, the snapshot and the log index."""
    chosen = choose_point(repositories, PointRequest(name, target, **fields))
    position = chosen.point.position if chosen.point else chosen.snapshot.log_position
    return chosen.repository_name, chosen.snapshot.snapshot_id, position.index


def plan(repositories: Repositories, earlier: RestoreNodeRequest | None = None, **fields: Any) -> PlannedRestore:
    request = RestoreSnapshotRequest(**{"snapshot_id": "latest", **fields})
    return plan_restore(repositories, request, nodes=(), earlier=earlier)


@pytest.fixture
def moved(repositories: Repositories) -> Repositories:
    """The policy has moved to `offsite` at log index 20."""
    back_up(repositories["default"], 1, 10, policy="nightly", label="old")
    back_up(repositories["offsite"], 20, 50, policy="nightly", label="new")
    return repositories


@pytest.mark.promise("P17", fault="a policy has moved to another repository")
def test_each_request_finds_its_repository_after_a_policy_has_moved(moved: Repositories) -> None:
    assert choose(moved, target=END) == choose(moved, target=END, policy="nightly") == ("offsite", "shop-20", 50)
    assert choose(moved) == choose(moved, "new") == choose(moved, "shop-20") == ("offsite", "shop-20", 20)
    assert choose(moved, "old") == choose(moved, "shop-1") == ("default", "shop-1", 1)
    assert choose(moved, target=at_second(5)) == choose(moved, target=parse_target("5")) == ("default", "shop-1", 5)
    assert choose(moved, target=at_second(30)) == ("offsite", "shop-20", 30)
    with pytest.raises(errors.OutsideRecoveryWindow, match=r"just before it is shop-1, .* just after it is shop-20, "):
        choose(moved, target=at_second(15))
    with pytest.raises(errors.RepositoryChoiceRequired, match=r'offsite may contain newer data.*repository="default"'):
        choose(moved, "shop-1", END)


def test_label_in_one_repository_is_not_a_time_in_another(moved):
    with pytest.raises(errors.UnknownTarget):
        choose(moved, target=RecoveryTarget(name="old", fallback_time_ms=START_MS + 30_000))
    assert choose(moved, target=RecoveryTarget(name="other", fallback_time_ms=START_MS + 30_000))[2] == 30
    with pytest.raises(errors.OutsideRecoveryWindow, match="just before it is shop-1"):
        choose(moved, target=RecoveryTarget(name="other", fallback_time_ms=START_MS + 15_000))


@pytest.mark.parametrize(
    ("first_end", "second_end", "expected"), [(5, 8, "offsite"), (8, 5, "default"), (8, 8, "default")]
)
def test_copy_that_reaches_furthest_is_used_for_every_point(
    repositories: Repositories, first_end: int, second_end: int, expected: str
) -> None:
    back_up(repositories["default"], 1, first_end, label="first")
    back_up(repositories["offsite"], 1, second_end, label="first")
    for name, target in (("latest", None), ("latest", END), ("latest", at_second(3)), ("first", None), ("shop-1", END)):
        assert choose(repositories, name, target)[0] == expected


def test_latest_of_a_policy_is_refused_if_its_other_repository_has_later_changes(repositories: Repositories) -> None:
    back_up(repositories["default"], 1, 30, policy="nightly")
    back_up(repositories["offsite"], 20, 20, policy="nightly")
    back_up(repositories["offsite"], 15, 15, policy="weekly")
    with pytest.raises(errors.LaterChangesExist):
        plan(repositories, policy="nightly")
    assert plan(repositories, policy="weekly").to_message().newer_repository == "default"


def test_latest_of_a_policy_ignores_newer_snapshots_of_others(repositories: Repositories) -> None:
    back_up(repositories["default"], 1, 1, policy="nightly")
    back_up(repositories["offsite"], 20, 20, policy="nightly")
    back_up(repositories["default"], 30, 30)
    assert plan(repositories, policy="nightly").snapshot.snapshot_id == "shop-20"


def test_named_copy_says_that_it_lags(moved: Repositories) -> None:
    message = plan(moved, repository="default", at=END).to_message()
    assert (message.point.position.index, message.newer_repository) == (10, "offsite")
    assert not plan(moved, repository="offsite", at=END).to_message().newer_repository
    assert not plan(moved, at=at_second(5)).to_message().newer_repository
    with pytest.raises(errors.OutsideRecoveryWindow, match="Repository offsite reaches further"):
        plan(moved, repository="default", at=at_second(30))


def test_named_repository_says_where_the_point_is(moved):
    for name, target in (("old", None), ("shop-1", None), ("latest", at_second(5))):
        with pytest.raises(errors.QuiesceError, match='so use `repository="default"`'):
            choose(moved, name, target, repository="offsite")


def test_trial_is_no_newer_copy_of_a_running_cluster(repositories):
    back_up(repositories["default"], 1, 10)
    back_up(repositories["offsite"], 20, 30, "trial", ancestors=[Ancestor("shop", 1, end_index=3)])
    request = PointRequest(target=END, repository="default", lineage=Lineage("shop", "shop"))
    assert choose_point(repositories, request).newer_copy is None


@pytest.mark.parametrize(
    "command",
    [
        "snapshots show latest --repository",
        "snapshots pin latest --reason=x --repository",
        "repository check --snapshot latest",
    ],
)
def test_latest_refuses_a_possible_trial_in_every_command(repositories, capsys, command):
    default = repositories["default"]
    back_up(default, 1, 1)
    back_up(default, 2, 2, "trial", ancestors=[Ancestor("shop", 1, end_index=1)])
    words = [*command.split(), default.location]
    assert run(words) == errors.SeveralClusters.exit_code
    assert "--source-cluster" in capsys.readouterr().err
    assert run([*words, "--source-cluster=id:shop"]) == 0


def test_idle_time_is_no_lag(repositories: Repositories) -> None:
    for repository, until in zip(repositories.values(), (9, 3), strict=True):
        publish_empty_snapshot(repository, "shop", 1)
        write_archive(repository, "shop", [make_change(2)], after=ChangePosition(1), until=ChangePosition(until))
    assert plan(repositories, repository="offsite", at=END).newer_copy is None


def test_latest_is_refused_if_another_repository_has_later_changes(repositories: Repositories) -> None:
    back_up(repositories["default"], 5, 5)
    back_up(repositories["offsite"], 1, 9)
    with pytest.raises(errors.LaterChangesExist, match="shop-5"):
        plan(repositories)
    assert choose(repositories, target=END) == ("offsite", "shop-1", 9)


def test_damage_in_the_furthest_repository_never_falls_back_silently(moved: Repositories) -> None:
    moved["offsite"].objects.replace(format_manifest_name("shop-20"), b"damaged")
    with pytest.raises(errors.DamagedObject):
        choose(moved)
    with pytest.raises((errors.OutsideRecoveryWindow, errors.RepositoryChoiceRequired)):
        choose(moved, target=END)


def test_intact_copy_replaces_a_damaged_manifest(repositories: Repositories) -> None:
    for repository in repositories.values():
        back_up(repository, 1, 5)
    repositories["default"].objects.replace(format_manifest_name("shop-1"), b"damaged")
    for name, target in (("latest", None), ("latest", END), ("shop-1", None)):
        assert choose(repositories, name, target)[0] == "offsite"


def refuse_connection() -> Repository:
    raise errors.RepositoryUnreachable(repository="s3://vault", detail="connection refused")


@pytest.mark.parametrize("is_silent", [False, True])
def test_unreadable_repository_is_refused_with_a_command_for_each_other_one(
    moved: Repositories, monkeypatch: pytest.MonkeyPatch, *, is_silent: bool
) -> None:
    released = threading.Event()

    def hang() -> Repository:
        released.wait()
        return refuse_connection()

    vault: Callable[[], Repository] = hang if is_silent else refuse_connection
    if is_silent:
        set_store_timeouts(monkeypatch, comparison_s=0.5)
    try:
        with pytest.raises(errors.RepositoryChoiceRequired, match="vault may contain newer data") as raised:
            plan(moved | {"vault": vault}, at=END)
    finally:
        released.set()
    choices = format_choices(raised.value.fields["choices"], "repository", ["restore", "--at", "end"])
    assert re.findall("`(.*?)`", choices) == [f"quiesce restore --at end --repository {name}" for name in moved]
    assert plan(moved | {"vault": vault}, at=END, repository="offsite").until == ChangePosition(50)


def test_label_with_two_meanings_is_ambiguous(repositories: Repositories) -> None:
    back_up(repositories["default"], 1, 1, label="before")
    back_up(repositories["offsite"], 2, 2, label="before")
    with pytest.raises(errors.AmbiguousLabel, match=r"shop-1 .* shop-2 "):
        choose(repositories, "before")
    remove_for_operator(repositories["default"], "shop-1", force=True, now_ms=START_MS)
    with pytest.raises(errors.AmbiguousLabel, match=r"shop-1 \(recorded in repository default"):
        choose(repositories, "before")


@pytest.mark.parametrize("target", [None, END, at_second(25)])
@pytest.mark.parametrize("ancestors", [[], [Ancestor("shop", 1, end_index=3)]], ids=["unrelated", "trial"])
def test_two_histories_in_two_repositories_are_never_compared(
    repositories: Repositories, target: RecoveryTarget | None, ancestors: list[Ancestor]
) -> None:
    back_up(repositories["default"], 1, 30, "shop")
    back_up(repositories["offsite"], 20, 50, "other", ancestors=ancestors)
    with pytest.raises(errors.SeveralClusters):
        choose(repositories, target=target)
    assert choose(repositories, target=target, source_cluster="id:shop")[0] == "default"


def test_promotion_in_one_repository_ends_the_history_in_all(repositories: Repositories) -> None:
    back_up(repositories["default"], 1, 60, "old")
    takeover = Takeover("old", "old", 4, 0, START_MS + 4_500)
    PromotionMarkers(repositories["offsite"], "old").put(PromotionMarker("new", "signature", takeover))
    with pytest.raises(errors.OutsideRecoveryWindow, match="promoted standby has no snapshot"):
        choose(repositories, target=END)

    back_up(repositories["offsite"], 20, 30, "new", ancestors=[Ancestor("old", 4, 4, takeover)])
    assert choose(repositories, target=END) == ("offsite", "new-20", 30)
    assert choose(repositories, target=at_second(25)) == ("offsite", "new-20", 25)
    assert choose(repositories, target=at_second(3)) == ("default", "old-1", 3)
    assert choose(repositories, target=END, source_cluster="old") == ("default", "old-1", 60)
    assert plan(repositories, repository="default", at=END).to_message().newer_repository == "offsite"


def test_interrupted_restore_keeps_its_point_in_any_repository(moved: Repositories) -> None:
    earlier = RestoreNodeRequest(snapshot_id="shop-1", until=ChangePosition(7).to_message())
    continued = plan(moved, earlier, at=END, policy="nightly")
    assert (continued.repository_name, continued.until) == ("default", ChangePosition(7))


def test_policy_selects_its_snapshots(repositories: Repositories) -> None:
    default = repositories["default"]
    back_up(repositories["offsite"], 1, 1, policy="weekly")
    for index, policy in ((2, "nightly"), (3, "hourly"), (4, "nightly"), (5, "hourly"), (6, "")):
        back_up(default, index, index, policy=policy, complete=policy != "hourly")
    for lineage in (None, Lineage("shop", "shop")):
        assert choose(repositories, policy="weekly", lineage=lineage) == ("offsite", "shop-1", 1)
        assert choose(repositories, policy="nightly", lineage=lineage) == ("default", "shop-4", 4)
        assert choose(repositories, policy="hourly", lineage=lineage) == ("default", "shop-5", 5)
    for name, policy in (("latest", "nigthly"), ("shop-6", "nightly")):
        with pytest.raises(errors.UnknownSnapshot, match=f"of policy {policy}"):
            choose(repositories, name, policy=policy)
    with pytest.raises(errors.OutsideRecoveryWindow, match=r"before it is shop-3, .* after it is shop-5, "):
        choose(repositories, target=at_second(4.5), policy="hourly")


def test_policy_of_some_databases_needs_no_other_snapshot(repositories: Repositories) -> None:
    back_up(repositories["default"], 1, 1, policy="hourly", complete=False)
    assert choose(repositories, policy="hourly") == ("default", "shop-1", 1)
    with pytest.raises(errors.OutsideRecoveryWindow, match="just before it is shop-1"):
        choose(repositories, target=at_second(2), policy="hourly")


def test_commands_accept_a_policy(
    repositories: Repositories, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    default = repositories["default"]
    back_up(default, 1, 1, policy="nightly")
    back_up(default, 2, 2)
    restore = ["restore", "latest", "--dry-run", f"--data={tmp_path}/new"]
    for command in (["snapshots"], ["snapshots", "list"], ["restore", *restore[2:]], restore):
        words = [*command, f"--repository={default.location}"]
        assert run([*words, "--policy=nightly"]) == 0
        assert re.findall(r"shop-\d", capsys.readouterr().out)[-1] == "shop-1"
        assert run([*words, "--policy=nigthly"]) == errors.ExitCode.NOT_FOUND
        assert run([*words, "--policy="]) == errors.ExitCode.INVALID
