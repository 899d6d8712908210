"""Chooses the recovery point that a user's words mean: a repository, a snapshot, and a log position after it.

`choose_point` is the entry for restores, recoveries, undos, queries, exports, drills and the page. names.py interprets
a name, and targets.py finds a target in an archive. This module adds policies, and the comparison of repositories. It
refuses a request rather than silently leave out newer data that the words could mean
(docs/decisions/0125-a-target-becomes-one-position.md).
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from quiesce.errors import (
    AmbiguousId,
    AmbiguousLabel,
    AmbiguousRestorePoint,
    DamagedObject,
    LabelUncertain,
    OutsideRecoveryWindow,
    QuiesceError,
    RepositoryChoiceRequired,
    SeveralClusters,
    UnknownSnapshot,
    UnknownTarget,
)
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import format_point, format_target
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_core.repository.archive.lineage_rule import (
    LineageRule,
    SearchScope,
    is_cluster_selected_by_id,
    select_cluster_scope,
)
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.name_uses import list_name_uses
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.copies import (
    NewerCopy,
    RepositoryCopy,
    RepositorySource,
    find_newer_copy,
    merge_windows,
    open_copies,
)
from quiesce_core.repository.snapshots.names import (
    NamedSnapshot,
    SnapshotFilter,
    accept_any_snapshot,
    find_latest,
    find_snapshot_id,
    is_meant_as_name,
    read_cluster_manifest,
    resolve_name,
)
from quiesce_core.repository.snapshots.targets import resolve_restore_point, resolve_target
from quiesce_core.snapshot.lineage import Lineage, select_cluster_snapshots
from quiesce_core.snapshot.manifest import LATEST, Manifest
from quiesce_core.snapshot.short_ids import is_short_snapshot_id

# The errors of a repository that lacks the requested point. Another repository may contain it.
MISSING_POINT_ERRORS = (OutsideRecoveryWindow, UnknownSnapshot, UnknownTarget)


@dataclass(frozen=True, slots=True)
class PointRequest:
    """What a user asks for, and what is known about the caller.

    Args:
        name: a snapshot id, a short id, a label, a restore point, or `latest`.
        target: if set, the archived changes up to this target are included.
        source_cluster: a cluster name or id. It takes precedence over `lineage`.
        policy: use only the repositories with snapshots of this policy. Without a target, the snapshot must be one.
        repository: the name of the only repository to use. The others then serve to tell whether it lags behind.
        database: if set, only this database's statements are considered, for the target and for warnings.
        lineage: the running cluster that asks. None for a restore, and if a command opens the repository itself.
        follows_source: `latest` may be a snapshot that an ancestor took after the calling cluster was restored from it.
        is_visible: see `resolve_name`.
        live_log, on_wait: see `resolve_target`.
    """

    name: str = LATEST
    target: RecoveryTarget | None = None
    source_cluster: str = ""
    policy: str = ""
    repository: str = ""
    database: str = ""
    lineage: Lineage | None = None
    follows_source: bool = False
    is_visible: SnapshotFilter = accept_any_snapshot
    live_log: tuple[str, ChangeLogStatus] | None = None
    on_wait: Callable[[str], None] | None = None

    @property
    def target_kind(self) -> str | None:
        """The field that is set in `target`, or None."""
        return None if self.target is None else self.target.WhichOneof("kind")

    @property
    def time_ms(self) -> int:
        """The time that the target means, or may mean instead of its name. 0 if there is none."""
        return 0 if self.target is None else self.target.time_ms or self.target.fallback_time_ms


@dataclass(frozen=True, slots=True)
class ChosenPoint:
    """A recovery point, and the repository from which to read it."""

    repository_name: str
    repository: Repository
    snapshot: Manifest
    # None if the request means the snapshot alone.
    point: ResolvedTarget | None
    # The request's target. If that had both a name and a time, this has only the one that was used.
    target: RecoveryTarget | None = None
    # Another repository with data that this one lacks. Not set if the request names an exact point and no repository.
    newer_copy: NewerCopy | None = None
    # Whether the request could also mean `newer_copy`, because neither its repository nor its policy rules that out.
    could_mean_newer_copy: bool = False
    # The repositories that could not be compared with the one that the request names.
    unusable_names: tuple[str, ...] = ()


def choose_point(repositories: Mapping[str, RepositorySource], request: PointRequest) -> ChosenPoint:
    """Return the recovery point that a request means. This changes nothing.

    `repositories` contains the candidates by name. A running cluster names the one to use. A restore passes all that
    are configured, and gets the one that reaches furthest among those that have the point. The first one wins a tie.

    Raises:
        RepositoryChoiceRequired: a repository that may have newer data is silent, unusable or damaged.
        The errors of `resolve_name` and `resolve_target`. They consider the contents of all repositories together.
    """
    required_name = request.repository or (next(iter(repositories)) if len(repositories) == 1 else "")
    copies, failures = open_copies(repositories, required_name)
    if failures and not required_name:
        name, failure = next(iter(failures.items()))
        raise _build_choice_error(name, failure, [copy for copy in copies if copy.window.manifests])

    request = _choose_name_or_time(copies, request)
    candidates = _select_policy_copies(copies[:1] if required_name else copies, request.policy)
    try:
        copy, chosen = _choose_among(candidates, request)
    except MISSING_POINT_ERRORS as error:
        refusal = _add_alternatives(error, request, candidates, copies)
        raise add_other_repository(refusal, request, candidates, copies) from None

    chosen = replace(chosen, target=request.target, unusable_names=tuple(failures))
    is_exact = chosen.point is not None and request.target_kind != "end"
    if len(copies) == 1 or (is_exact and len(candidates) == len(copies)):
        return chosen
    find_newer = partial(
        find_newer_copy,
        copy,
        snapshot=chosen.snapshot,
        with_descendants=not is_cluster_selected_by_id([chosen.snapshot], request.source_cluster),
        lineage=None if request.source_cluster else request.lineage,
    )
    if newer := find_newer(candidates):
        return replace(chosen, newer_copy=newer, could_mean_newer_copy=True)
    return replace(chosen, newer_copy=find_newer([other for other in copies if other not in candidates]))


def choose_point_in(repository: Repository, request: PointRequest) -> ChosenPoint:
    """Call `choose_point` with a single repository."""
    return choose_point({repository.location: repository}, request)


def add_other_repository(
    error: QuiesceError, request: PointRequest, searched: Sequence[RepositoryCopy], copies: Sequence[RepositoryCopy]
) -> QuiesceError:
    """Return the error of the `searched` repositories, with the name of another one that contains the point."""
    if len(searched) == len(copies):
        return error
    with contextlib.suppress(QuiesceError):
        request = replace(_choose_name_or_time(copies, request), on_wait=None)
        copy, chosen = _choose_among(_select_policy_copies(copies, request.policy), request)
        if copy not in searched and request.is_visible(chosen.snapshot):
            return error.with_fields(other_repository=copy.name)
    return error


def _choose_name_or_time(copies: Sequence[RepositoryCopy], request: PointRequest) -> PointRequest:
    """Decide once for all repositories, or one that lacks the name would answer with the time."""
    if request.target is None or not request.target.name:
        return request
    name = request.target.name
    if is_meant_as_name(name, request.time_ms, (copy.window for copy in copies), request.is_visible):
        return replace(request, target=RecoveryTarget(name=name))
    return replace(request, target=RecoveryTarget(time_ms=request.time_ms))


def _select_policy_copies(copies: Sequence[RepositoryCopy], policy: str) -> Sequence[RepositoryCopy]:
    if not policy:
        return copies
    selected = [copy for copy in copies if any(manifest.policy == policy for manifest in copy.window.manifests)]
    if not selected:
        raise UnknownSnapshot(snapshot_id=f"of policy {policy}", repository=_format_locations(copies))
    return selected


def _format_locations(copies: Sequence[RepositoryCopy]) -> str:
    return " with ".join(copy.repository.location for copy in copies)


def _choose_among(copies: Sequence[RepositoryCopy], request: PointRequest) -> tuple[RepositoryCopy, ChosenPoint]:
    """Select the history from all repositories together, ask each for the point, and return the best answer."""
    scope = None
    try:
        if request.name == LATEST and request.target is None:
            snapshot_id = _choose_latest(merge_windows(copies), request).snapshot_id
            request = replace(request, name=snapshot_id, source_cluster="")
        elif request.name == LATEST and request.target_kind not in (None, "name"):
            lineage = None if request.source_cluster else request.lineage
            scope = select_cluster_scope(merge_windows(copies), request.source_cluster, lineage)
    except (SeveralClusters, UnknownSnapshot) as error:
        raise error.with_fields(repository=_format_locations(copies)) from None
    if len(copies) == 1:
        return copies[0], _find_in_copy(copies[0], request, scope)

    if scope is not None and request.target_kind == "end":
        # A repository that has only the ancestors would answer with the end of an ancestor.
        scope = scope._replace(timelines=scope.timelines[:1], predecessors=())
    answers, errors = _ask_each_copy(copies, request, scope)
    if not answers:
        # The repository with the newest data knows best why, unless it lacks the snapshot altogether.
        raise errors[max(errors, key=lambda copy: (not isinstance(errors[copy], UnknownSnapshot), copy.end_ms))]
    _check_agreement(answers, request, scope)
    if request.target_kind == "before_statement":
        # An archive that begins inside the statement mistakes a later change for its first one.
        first = min(map(_get_position, answers.values()))
        answers = {copy: chosen for copy, chosen in answers.items() if _get_position(chosen) == first}

    best = max(answers, key=lambda copy: _rank_answer(copy, answers[copy].snapshot))
    if request.name != LATEST and answers[best].snapshot.label == request.name:
        _check_former_label_uses(errors, answers[best].snapshot, request)
    if request.target_kind == "end":
        for copy, cause in errors.items():
            if find_newer_copy(best, [copy], answers[best].snapshot, with_descendants=False):
                raise _build_choice_error(copy.name, cause, list(answers))
    return best, answers[best]


def _choose_latest(window: RecoveryWindow, request: PointRequest) -> Manifest:
    """Resolve `latest`. Raises SeveralClusters if a restored cluster and its original could both be meant."""
    lineage = None if request.source_cluster else request.lineage
    latest = find_latest(window, request.source_cluster, request.lineage, request.policy)
    if lineage is None:
        return latest
    predecessor_ids = [takeover.cluster_id for takeover in lineage.list_takeovers()]
    if not request.follows_source or latest.cluster_id in (lineage.cluster_id, *predecessor_ids):
        return latest

    # The calling cluster was restored from this snapshot's cluster, which may have taken newer snapshots since. A clone
    # with another name, such as staging, wants them. A namesake may have been restored precisely to get rid of them.
    newest = find_latest(window, latest.cluster_name, None, request.policy)
    if newest.snapshot_id != latest.snapshot_id and latest.cluster_name == lineage.name:
        choices = (
            f"snapshot {latest.snapshot_id} (the last one before this cluster was restored), "
            f"or snapshot {newest.snapshot_id} (the newest one from the old cluster)"
        )
        raise SeveralClusters(repository=window.repository.location, clusters=choices)
    return newest


def _find_in_copy(copy: RepositoryCopy, request: PointRequest, scope: SearchScope | None) -> ChosenPoint:
    """Resolve a request in one repository. `scope` contains the timelines to search, if they are already selected."""
    repository = copy.repository
    source_cluster = request.source_cluster
    if request.target is None:
        named = resolve_name(repository, request.name, source_cluster, request.lineage, is_visible=request.is_visible)
        if isinstance(named, NamedSnapshot):
            snapshot = read_cluster_manifest(repository, named.snapshot_id, source_cluster)
            if request.policy not in ("", snapshot.policy):
                description = f"{request.name} of policy {request.policy}"
                raise UnknownSnapshot(snapshot_id=description, repository=repository.location)
            return ChosenPoint(copy.name, repository, snapshot, point=None)
        point = resolve_restore_point(named, request.database)
    else:
        snapshot_id = request.name
        if snapshot_id != LATEST:
            snapshot_id = find_snapshot_id(repository, snapshot_id, source_cluster, is_visible=request.is_visible)
        point = resolve_target(
            repository,
            request.target,
            snapshot_id=snapshot_id,
            source_cluster=source_cluster,
            lineage=request.lineage,
            database=request.database,
            live_log=request.live_log,
            on_wait=request.on_wait,
            scope=scope,
        )
    return ChosenPoint(copy.name, repository, repository.read_manifest(point.snapshot_id), point)


def _ask_each_copy(
    copies: Sequence[RepositoryCopy], request: PointRequest, scope: SearchScope | None
) -> tuple[dict[RepositoryCopy, ChosenPoint], dict[RepositoryCopy, QuiesceError]]:
    """Return the answers, and the errors of the repositories that lack the point. An ambiguity in any one is raised."""
    answers = {}
    errors: dict[RepositoryCopy, QuiesceError] = {}
    for copy in copies:
        own_scope = scope and copy.restrict_scope(scope)
        if scope and not own_scope:
            errors[copy] = UnknownSnapshot(snapshot_id="of all databases", repository=copy.repository.location)
            continue
        try:
            answers[copy] = _find_in_copy(copy, request, own_scope)
        except LabelUncertain:
            raise
        except (*MISSING_POINT_ERRORS, DamagedObject) as error:
            errors[copy] = error
    return answers, errors


def _check_agreement(
    answers: Mapping[RepositoryCopy, ChosenPoint], request: PointRequest, scope: SearchScope | None
) -> None:
    """Raise the error that a single repository would raise if it contained both of two different answers."""
    if scope is not None:
        base_ids = {
            scope.rule.window.timelines[chosen.snapshot.timeline_id]: chosen.snapshot.snapshot_id
            for chosen in answers.values()
        }
        if len(base_ids) > 1:
            raise scope.rule.build_choice_error(scope.timelines, base_ids)
        return

    # The same restore point can have different base snapshots.
    is_restore_point = request.name == LATEST or request.target is None
    descriptions: dict[object, str] = {}
    for copy, chosen in answers.items():
        snapshot = chosen.snapshot
        if chosen.point is not None and is_restore_point:
            description = f"{format_point(chosen.point)}, after snapshot {snapshot.snapshot_id}"
            key: object = (snapshot.timeline_id, _get_position(chosen))
        else:
            description = f"{snapshot.snapshot_id} of {format_time(snapshot.log_position.time_ms)}"
            key = snapshot.snapshot_id
        descriptions.setdefault(key, f"{description} (in repository {copy.name})")
    if len(descriptions) == 1:
        return
    matches = ", ".join(descriptions.values())
    if request.name == LATEST and request.target is not None:
        raise AmbiguousRestorePoint(name=request.target.name, matches=matches)
    if is_short_snapshot_id(request.name):
        raise AmbiguousId(short_id=request.name, matches=matches)
    if is_restore_point and any(chosen.point is not None for chosen in answers.values()):
        raise AmbiguousRestorePoint(name=request.name, matches=matches)
    raise AmbiguousLabel(label=request.name, count=len(descriptions), matches=matches)


def _check_former_label_uses(copies: Iterable[RepositoryCopy], snapshot: Manifest, request: PointRequest) -> None:
    """Raise AmbiguousLabel if one of these repositories remembers another use of the label of the snapshot."""
    for copy in copies:
        for use in list_name_uses(copy.repository, snapshot.label):
            is_selected = not request.source_cluster or use.cluster_id in ("", snapshot.cluster_id)
            is_visible = use.snapshot is None or request.is_visible(use.snapshot)
            if use.id != snapshot.snapshot_id and is_selected and is_visible:
                matches = f"{snapshot.snapshot_id}, {use.id} (recorded in repository {copy.name})"
                raise AmbiguousLabel(label=snapshot.label, count=2, matches=matches)


def _get_position(chosen: ChosenPoint) -> ChangePosition:
    assert chosen.point is not None  # noqa: S101 - only called for targets and restore points
    return ChangePosition.from_message(chosen.point.position)


def _rank_answer(copy: RepositoryCopy, snapshot: Manifest) -> tuple[bool, ChangePosition, bool]:
    """Even for the same point, the longest archive is best, because it knows which access was revoked later."""
    is_intact = snapshot.snapshot_id not in copy.window.damaged_ids
    return is_intact, copy.find_end(snapshot.timeline_id), snapshot.user_table is not None


def _build_choice_error(name: str, cause: QuiesceError, usable: Sequence[RepositoryCopy]) -> QuiesceError:
    """Build the refusal to do without the repository `name`. If there is no other choice, return its own error."""
    if not usable:
        return cause
    choices = ", or ".join(f'`repository="{copy.name}"` (up to {format_time(copy.end_ms)})' for copy in usable)
    return RepositoryChoiceRequired(repository=name, cause=cause.message(), choices=choices)


def _add_alternatives(
    error: QuiesceError,
    request: PointRequest,
    candidates: Sequence[RepositoryCopy],
    copies: Sequence[RepositoryCopy],
) -> QuiesceError:
    """Add to the refusal of a target the snapshots around its time, and the repositories that reach further."""
    sentences = []
    if request.target is not None and request.target.time_ms:
        with contextlib.suppress(QuiesceError):
            sentences += _describe_adjacent_snapshots(merge_windows(candidates), request, request.target.time_ms)
        if sentences and request.name == LATEST and isinstance(error, UnknownSnapshot):
            error = OutsideRecoveryWindow(
                repository=candidates[0].repository.location,
                target=format_target(request.target),
                detail="only snapshots of all databases have a recovery window",
            )
    if not isinstance(error, OutsideRecoveryWindow):
        return error
    for other in copies:
        if other not in candidates and other.end_ms > max(copy.end_ms for copy in candidates):
            sentences.append(f"Repository {other.name} reaches further, up to {format_time(other.end_ms)}")
    return error.with_fields(detail=". ".join([error.fields["detail"], *sentences]))


def _describe_adjacent_snapshots(window: RecoveryWindow, request: PointRequest, time_ms: int) -> list[str]:
    """Name the snapshots just before and after a time, among those that the request could use instead."""
    manifests = select_cluster_snapshots(window.manifests, request.source_cluster)
    if request.lineage is not None and not request.source_cluster:
        manifests = list(filter(request.lineage.includes, manifests)) or manifests
    rule = LineageRule(window)
    is_selected_by_id = is_cluster_selected_by_id(manifests, request.source_cluster)

    def is_usable(manifest: Manifest) -> bool:
        if request.policy not in ("", manifest.policy) or manifest.snapshot_id in window.damaged_ids:
            return False
        if not request.is_visible(manifest) or window.is_abandoned(window.get_timeline(manifest.timeline_id)):
            return False
        if not is_selected_by_id and rule.is_after_takeover(manifest, request.lineage):
            return False
        if request.database:
            return any(database.name == request.database for database in manifest.databases)
        return manifest.complete or bool(request.policy)

    dated = sorted((manifest.log_position.time_ms, manifest.snapshot_id) for manifest in filter(is_usable, manifests))
    adjacent = {
        "before": [snapshot for snapshot in dated if snapshot[0] <= time_ms][-1:],
        "after": [snapshot for snapshot in dated if snapshot[0] > time_ms][:1],
    }
    return [
        f"The snapshot just {side} it is {snapshot_id}, of {format_time(taken_ms)}"
        for side, snapshots in adjacent.items()
        for taken_ms, snapshot_id in snapshots
    ]
