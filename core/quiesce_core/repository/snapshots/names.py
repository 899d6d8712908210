"""Resolves the name by which a user refers to a backup: an id, a short id, `latest`, a label or a restore point.

`resolve_name` is the only function that interprets such a name. The next backup moves `latest`, and can make a label
ambiguous, so a command resolves a name once, and uses the result for its confirmation, its job and every retry.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

from quiesce.errors import (
    AmbiguousLabel,
    AmbiguousRestorePoint,
    DamagedObject,
    InvalidRequest,
    LabelUncertain,
    NotASnapshot,
    OutsideRecoveryWindow,
    UnknownSnapshot,
    UnknownTarget,
)
from quiesce.limits import LABEL_CHARACTERS
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import END, explain_invalid_time, looks_like_target
from quiesce.text import format_time
from quiesce.v1.recovery_target_pb2 import RestorePoint
from quiesce_core.repository.archive.archive import list_archived_timelines
from quiesce_core.repository.archive.archive_format import ArchivedRestorePoint
from quiesce_core.repository.archive.lineage_rule import LineageRule, is_cluster_selected_by_id, select_cluster_scope
from quiesce_core.repository.archive.window import RecoveryBase, RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.name_uses import NameUse, list_name_uses, list_uses_elsewhere
from quiesce_core.repository.removal import has_snapshot
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_id_selector,
    can_be_latest,
    find_latest_snapshot,
    select_cluster_ids,
    select_cluster_snapshots,
)
from quiesce_core.snapshot.manifest import LATEST, Manifest, is_generated_snapshot_id, is_snapshot_id, may_be_newer
from quiesce_core.snapshot.short_ids import (
    MAX_LISTED_MATCHES,
    is_short_snapshot_id,
    list_matching_ids,
    select_only_match,
)

SnapshotFilter = Callable[[Manifest], bool]
_PATH_PREFIXES = ("/", "./", "../")
_FILE_SUFFIX = ".snapshot"


@dataclass(frozen=True, slots=True)
class NamedSnapshot:
    """The snapshot that a name stands for. Its manifest may be damaged or missing."""

    snapshot_id: str


@dataclass(frozen=True, slots=True)
class NamedRestorePoint:
    """A restore point: its log position, its time in Unix milliseconds, and the nearest snapshot before it."""

    position: ChangePosition
    time_ms: int
    timeline: Timeline
    base: RecoveryBase


def accept_any_snapshot(_manifest: Manifest) -> bool:
    """The filter for a caller who may see all snapshots."""
    return True


def resolve_name(
    repository: Repository,
    name: str,
    source_cluster: str = "",
    lineage: Lineage | None = None,
    *,
    is_visible: SnapshotFilter = accept_any_snapshot,
    missing_ids: Collection[str] = (),
) -> NamedSnapshot | NamedRestorePoint:
    """Return the snapshot, or the position of the restore point, that a name stands for.

    A full id is returned as it is, without a request to the repository.

    Args:
        repository: the repository to search.
        name: an id, a short id, a label, a restore point, or `latest` for a cluster's newest snapshot of all databases.
        source_cluster: restricts `latest`, labels and restore points to a cluster, by name, id or id prefix.
        lineage: the calling cluster. Without `source_cluster`, `latest` refers to this cluster, or else to its
            nearest ancestor that has a snapshot.
        is_visible: short ids and labels match only the snapshots that it accepts, so that errors reveal no others.
        missing_ids: snapshots that have disappeared from the repository, but that a short id may still mean.

    Raises:
        UnknownSnapshot: nothing has this name.
        AmbiguousId, AmbiguousLabel: a short id matches several snapshots, or a label was used more than once.
        SeveralClusters: `latest` is ambiguous, because there are several histories, or a successor has no snapshot.
        DamagedObject: a damaged manifest may be newer than `latest`, or may have the label.
        The errors of `find_restore_point`, other than UnknownTarget.
    """
    if name == LATEST:
        return NamedSnapshot(find_latest(compute_window(repository), source_cluster, lineage).snapshot_id)
    if is_short_snapshot_id(name):
        return NamedSnapshot(_expand_short_id(repository, name, is_visible, missing_ids))
    if is_generated_snapshot_id(name) or name in missing_ids:
        return NamedSnapshot(name)
    # The format also allows ids that the coordinator does not generate.
    if is_snapshot_id(name) and has_snapshot(repository, name):
        return NamedSnapshot(name)
    if not is_valid_name(name):
        # A manifest up to 0.6.0 can have any label. One that looks like a time does not name its snapshot.
        raise UnknownSnapshot(snapshot_id=name, repository=repository.location)
    # Restore points come before labels, so that a later label cannot hide one.
    expired_error = None
    try:
        return find_restore_point(repository, name, source_cluster, lineage)
    except UnknownTarget:
        pass
    except OutsideRecoveryWindow as error:
        expired_error = error
    try:
        snapshot_id = _find_labelled_snapshot(repository, name, source_cluster, is_visible)
    except UnknownSnapshot as error:
        raise expired_error or error from None
    if expired_error is not None:
        raise AmbiguousLabel(label=name, count=2, matches=f"{snapshot_id}, and a restore point that has expired")
    return NamedSnapshot(snapshot_id)


def find_restore_point(
    repository: Repository, name: str, source_cluster: str = "", lineage: Lineage | None = None
) -> NamedRestorePoint:
    """Like `resolve_name`, for a name that must be a restore point. It searches the same timelines as for a time.

    Raises:
        UnknownTarget: these timelines have no such restore point.
        OutsideRecoveryWindow: the archive still contains the name, but its position cannot be restored.
        SeveralClusters: the repository has several histories, and the arguments do not select one.
        AmbiguousRestorePoint: the history contains the name twice, or has used it before.
    """

    def list_archived(timeline: Timeline) -> list[ArchivedRestorePoint]:
        return [point for point in timeline.list_archived_points() if point.name == name]

    # These checks come first, because a label must also work in a repository with several histories.
    unknown_error = UnknownTarget(name=name, repository=repository.location)
    if not list_archived_timelines(repository):
        raise unknown_error
    window = compute_window(repository)
    if not any(timeline.snapshots and list_archived(timeline) for timeline in window.timelines.values()):
        raise unknown_error

    scope = select_cluster_scope(window, source_cluster, None if source_cluster else lineage)
    archived = [(timeline, point) for timeline in scope.searched for point in list_archived(timeline)]
    if not archived:
        raise unknown_error
    matches = [
        NamedRestorePoint(point.position, point.time_ms, timeline, base)
        for timeline, point in archived
        if (base := timeline.find_base(point.position)) is not None
    ]
    if not matches:
        _, point = archived[0]
        detail = f"its log position, {point.position} of {format_time(point.time_ms)}, is outside the recovery window"
        raise OutsideRecoveryWindow(repository=repository.location, target=f"restore point `{name}`", detail=detail)
    if scope.is_own and matches[0].timeline is scope.timelines[0]:
        # An ancestor that kept running may have used the name too.
        matches = [match for match in matches if match.timeline is scope.timelines[0]]
    if len(matches) > 1:
        raise AmbiguousRestorePoint(name=name, matches="; ".join(map(_describe_restore_point, matches)))
    _refuse_reused_name(repository, name, matches[0])
    return matches[0]


def _refuse_reused_name(repository: Repository, name: str, point: NamedRestorePoint) -> None:
    """Raise AmbiguousRestorePoint if its name was in use already, in a repository that was unreachable at the time."""
    lineage = Lineage.from_manifest(point.base.snapshot)
    for use in (*list_name_uses(repository, name), *list_uses_elsewhere(name)):
        if use.time_ms < point.time_ms and use.is_of_lineage(lineage):
            matches = f"{_describe_restore_point(point)}; {_describe_uses([use], present_ids=())}"
            raise AmbiguousRestorePoint(name=name, matches=matches)


def is_meant_as_name(
    name: str, fallback_time_ms: int, windows: Iterable[RecoveryWindow], is_visible: SnapshotFilter
) -> bool:
    """Return whether a name applies rather than its fallback time. `windows` is read only if it resembles a time.

    Every use of the name counts, also a former one or one in another cluster, because the user may mean it. The lookup
    of the name then explains why it cannot be used.

    Raises:
        InvalidRequest: nothing has the name, and it is an ambiguous or impossible time.
    """
    problem = "" if fallback_time_ms else explain_invalid_time(name)
    if not (fallback_time_ms or problem) or any(_is_name_used(window, name, is_visible) for window in windows):
        return True
    if problem:
        raise InvalidRequest(detail=f"{problem}. There is also no restore point or snapshot with this name")
    return False


def _is_name_used(window: RecoveryWindow, name: str, is_visible: SnapshotFilter) -> bool:
    timelines = [timeline for timeline in window.timelines.values() if timeline.snapshots]
    if any(point.name == name for timeline in timelines for point in timeline.list_archived_points()):
        return True
    if any(manifest.snapshot_id == name for manifest in window.manifests):
        return True
    uses = list_name_uses(window.repository, name, window.manifests)
    return any(use.snapshot is None or is_visible(use.snapshot) for use in uses)


def _describe_restore_point(named: NamedRestorePoint) -> str:
    snapshot_id = named.base.snapshot.snapshot_id
    return f"position {named.position} of {format_time(named.time_ms)}, after snapshot {snapshot_id}"


def list_restore_points(
    repository: Repository, source_cluster: str = "", lineage: Lineage | None = None
) -> list[RestorePoint]:
    """Return the restore points that `find_restore_point` finds, oldest first. Raises SeveralClusters."""
    window = compute_window(repository)
    if not window.manifests:
        return []
    timelines = select_cluster_scope(window, source_cluster, None if source_cluster else lineage).searched
    return [
        timeline.describe_restore_point(point)
        for timeline in reversed(timelines)
        for point in timeline.list_restore_points()
    ]


def find_snapshot_id(
    repository: Repository,
    name: str,
    source_cluster: str = "",
    lineage: Lineage | None = None,
    *,
    is_visible: SnapshotFilter = accept_any_snapshot,
    missing_ids: Collection[str] = (),
) -> str:
    """Like `resolve_name`, for operations on a whole snapshot. This also finds a damaged snapshot, by its short id.

    Raises:
        NotASnapshot: the name is a restore point.
        UnknownSnapshot: the snapshot does not belong to `source_cluster`.
    """
    named = resolve_name(repository, name, source_cluster, lineage, is_visible=is_visible, missing_ids=missing_ids)
    if isinstance(named, NamedRestorePoint):
        raise NotASnapshot(name=name, position=named.position)
    if source_cluster:
        read_cluster_manifest(repository, named.snapshot_id, source_cluster)
    return named.snapshot_id


def find_snapshot(
    repository: Repository,
    name: str,
    source_cluster: str = "",
    lineage: Lineage | None = None,
    *,
    is_visible: SnapshotFilter = accept_any_snapshot,
) -> Manifest:
    """Like `find_snapshot_id`, but return the manifest. Raises UnknownSnapshot or DamagedObject if there is none."""
    return repository.read_manifest(find_snapshot_id(repository, name, source_cluster, lineage, is_visible=is_visible))


def check_name(name: str, kind: str) -> None:
    """Raise InvalidRequest unless a new label or restore point may have this name. `kind` is a noun for the error."""
    if len(name) > LABEL_CHARACTERS:
        raise InvalidRequest(detail=f"the {kind} has {len(name)} characters, but the limit is {LABEL_CHARACTERS}")
    if problem := _find_name_problem(name):
        raise InvalidRequest(detail=f"the {kind} {name!r} {problem}. Choose a name such as {_suggest_name(name)}")


def _suggest_name(refused_name: str) -> str:
    """Return a valid name that is as unique as the refused one, such as `v1.4.2` for `1.4.2`."""
    is_version = refused_name.replace(".", "").isdecimal()
    suggestion = f"v{refused_name}" if is_version else f"before-{refused_name}"
    is_usable = refused_name and refused_name.lower() not in (LATEST, END) and is_valid_name(suggestion)
    return suggestion if is_usable else "before-migration-42"


def is_valid_name(name: str) -> bool:
    """Return whether `check_name` accepts a name."""
    return len(name) <= LABEL_CHARACTERS and not _find_name_problem(name)


def _find_name_problem(name: str) -> str:
    """Return why a name is invalid, or an empty string. Names share their arguments with ids, times and files."""
    if not name:
        return "is empty"
    if not name.isprintable() or name != name.strip():
        return "contains a control character, or begins or ends with a space"
    if name.lower() in (LATEST, END):
        return "is a reserved word"
    if is_generated_snapshot_id(name) or is_short_snapshot_id(name):
        return "looks like a snapshot id, or like a short id"
    if looks_like_target(name):
        return "looks like a time or a log position"
    if name.startswith(_PATH_PREFIXES) or name.endswith(_FILE_SUFFIX):
        return "looks like the path of a snapshot file"
    return ""


def read_cluster_manifest(repository: Repository, snapshot_id: str, source_cluster: str) -> Manifest:
    """Return the manifest with a full id. Raises UnknownSnapshot unless it belongs to `source_cluster`, if set."""
    manifest = repository.read_manifest(snapshot_id)
    if not select_cluster_snapshots([manifest], source_cluster):
        raise UnknownSnapshot(snapshot_id=f"{snapshot_id} of cluster {source_cluster}", repository=repository.location)
    return manifest


def _expand_short_id(
    repository: Repository, short_id: str, is_visible: SnapshotFilter, missing_ids: Collection[str]
) -> str:
    def is_candidate(snapshot_id: str) -> bool:
        try:
            return snapshot_id in missing_ids or is_visible(repository.read_manifest(snapshot_id))
        except UnknownSnapshot:
            # A failed backup leaves a withdrawal under its id.
            return False
        except DamagedObject:
            # A damaged snapshot must still count, or its short id could silently select another snapshot.
            return True

    matches = list_matching_ids(short_id, {*repository.list_snapshot_ids(), *missing_ids})
    full_id = select_only_match(short_id, filter(is_candidate, matches))
    if full_id is None:
        raise UnknownSnapshot(snapshot_id=short_id, repository=repository.location)
    return full_id


def _find_labelled_snapshot(repository: Repository, label: str, source_cluster: str, is_visible: SnapshotFilter) -> str:
    """Return the id of the only snapshot that has ever had a label.

    Unlike `latest`, a label prefers neither the newest snapshot nor the caller's own cluster, because its user means
    one particular snapshot. Deleted snapshots count too, because the user may mean one of them.
    """
    damages: list[DamagedObject] = []
    manifests = repository.list_snapshots(damages.append)
    present_ids = {manifest.snapshot_id for manifest in manifests}
    uses = _add_uses_elsewhere(list_name_uses(repository, label, manifests))
    uses = [use for use in uses if use.snapshot is None or is_visible(use.snapshot)]
    cluster_ids = select_cluster_ids([*filter(is_visible, manifests), *uses], source_cluster)
    # The cluster of a damaged record is unknown.
    matches = [use for use in uses if use.cluster_id in cluster_ids or not use.cluster_id]
    if len(matches) > 1:
        raise AmbiguousLabel(label=label, count=len(matches), matches=_describe_uses(matches, present_ids))
    if damages:
        raise LabelUncertain(label=label, matches=_describe_uses(matches, present_ids) or "none", **damages[0].fields)
    if not matches or matches[0].id not in present_ids:
        description = f"{label} of cluster {source_cluster}" if source_cluster else label
        if matches:
            description += f", which stood for {_describe_uses(matches, present_ids)},"
        raise UnknownSnapshot(snapshot_id=description, repository=repository.location)
    return matches[0].id


def _add_uses_elsewhere(local_uses: Sequence[NameUse]) -> list[NameUse]:
    """Add the uses that only other repositories know. A staging cluster has another name, and labels of its own."""
    if not local_uses:
        return []
    # The cluster of a damaged record is unknown.
    cluster_names = {"", *(use.cluster_name for use in local_uses)}
    others = (use for use in list_uses_elsewhere(local_uses[0].name) if use.cluster_name in cluster_names)
    uses_by_id = {use.id: use for use in (*others, *local_uses)}
    return sorted(uses_by_id.values(), key=lambda use: (use.time_ms, use.id))


def _describe_uses(oldest_first: Sequence[NameUse], present_ids: Collection[str]) -> str:
    """List the newest of these uses of a name, with what a user needs to choose between them."""
    has_several_clusters = len({use.cluster_id for use in oldest_first} - {""}) > 1
    descriptions = []
    for use in reversed(oldest_first[-MAX_LISTED_MATCHES:]):
        details = []
        if use.time_ms:
            details.append(f"taken {format_time(use.time_ms)} by {use.user or 'an unknown user'}")
        if has_several_clusters and use.cluster_id:
            details.append(f"in cluster {use.cluster_name} with the id {use.cluster_id}")
        if use.id not in present_ids and not use.is_restore_point:
            details.append("deleted or in another repository")
        descriptions.append(f"{'a restore point' if use.is_restore_point else use.id} ({', '.join(details)})")
    if unlisted_count := len(oldest_first) - len(descriptions):
        descriptions.append(f"and {unlisted_count:,} more")
    return ", ".join(descriptions)


def find_latest(window: RecoveryWindow, source_cluster: str, lineage: Lineage | None, policy: str = "") -> Manifest:
    """Resolve `latest` to a cluster's newest snapshot of all databases, or to the newest one of its `policy`.

    A repository may hold snapshots of several clusters. The user can choose one by name or id with `source_cluster`.
    The default is the first cluster in `lineage` that has such a snapshot: the calling cluster, then the cluster that
    it was restored or promoted from, and so on.

    Fail rather than return the wrong data: if a newer manifest is damaged, if a promoted standby has replaced the
    cluster (a takeover), or if the cluster may be a trial. An id in `source_cluster` overrides the last two.
    """
    rule = LineageRule(window)
    manifests = window.manifests
    is_selected_by_id = is_cluster_selected_by_id(manifests, source_cluster)
    eligible = [manifest for manifest in manifests if can_be_latest(manifest, policy)]
    in_lineage = [manifest for manifest in eligible if lineage and lineage.includes(manifest)]
    if lineage and in_lineage and not source_cluster:
        manifests = in_lineage
        nearest_cluster_id = min({manifest.cluster_id for manifest in in_lineage}, key=lineage.cluster_ids.index)
        source_cluster = build_id_selector(nearest_cluster_id)
    elif not is_selected_by_id:
        # Ignore snapshots that an old primary took after a standby had taken over from it.
        before_takeover = [manifest for manifest in manifests if not rule.is_after_takeover(manifest)]
        # If there are none, keep all snapshots, so that the final check raises an error that mentions the successor.
        manifests = before_takeover or manifests

    # Snapshot ids start with a timestamp, so even an unreadable manifest can be recognized as newer or older.
    candidates = select_cluster_snapshots(manifests, source_cluster)
    newest_id = max((manifest.snapshot_id for manifest in candidates if can_be_latest(manifest, policy)), default="")
    newest_damaged_id = max(window.damaged_manifests, default="")
    if may_be_newer(newest_damaged_id, newest_id):
        raise window.damaged_manifests[newest_damaged_id]

    latest = find_latest_snapshot(manifests, source_cluster, window.repository.location, policy)
    if any(manifest.complete for manifest in select_cluster_snapshots(window.manifests, source_cluster)):
        newest_timeline = rule.select_timelines(source_cluster)[0]
    else:
        # The policy backs up only some databases, and no other policy backs up all of them.
        newest_timeline = rule.cut_timeline(window.get_timeline(latest.timeline_id))
    if not is_selected_by_id and (newest_timeline.takeover is not None or rule.is_after_takeover(latest, lineage)):
        raise rule.build_choice_error([newest_timeline])
    if latest.ancestors:
        rule.refuse_possible_trial(latest.cluster_id, source_cluster)
    return latest
