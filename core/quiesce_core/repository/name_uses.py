"""Remembers what each label and each restore point's name has stood for. See docs/formats/repository.md, "Names".

A name must never come to mean something else. Its uses are therefore recorded in objects that are never deleted, and
that reach the copies of the repository. A manifest counts as a use too, so a snapshot needs its record only by the
time that it is deleted. Only published snapshots are recorded, because a failed backup must not use up its label.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from functools import partial

import msgspec
from msgspec.structs import replace

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce_core.base import event_log
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.snapshot.containers import MalformedObject, compute_digest, seal_json, unseal_json_as
from quiesce_core.snapshot.lineage import Lineage, is_timeline_of
from quiesce_core.snapshot.manifest import Manifest, Name, Time, reduce_manifest

_SUFFIX = ".json"
# Two uses make a name ambiguous for good, so a script with a fixed label does not add a record with each run.
_RECORDS_PER_AUDIENCE = 2
_LIST_OTHER_WINDOWS = ContextVar[Callable[[], Iterable[RecoveryWindow]]]("list_other_windows")


class NameUse(msgspec.Struct, frozen=True):
    """A snapshot or a restore point that has had a name. Of a damaged record, only the name and the id are known."""

    name: Name
    # A snapshot id, or the archive and the log index of a restore point.
    id: Name
    cluster_id: Name = ""
    cluster_name: Name = ""
    time_ms: Time = 0
    user: Name = ""
    is_restore_point: bool = False
    # The part of the manifest that decides who may see the snapshot. Without it, the use counts for every user.
    snapshot: Manifest | None = None

    @classmethod
    def from_manifest(cls, manifest: Manifest) -> NameUse:
        """Return the use of a snapshot's label."""
        return cls(
            manifest.label,
            manifest.snapshot_id,
            manifest.cluster_id,
            manifest.cluster_name,
            manifest.log_position.time_ms,
            manifest.requester,
            snapshot=replace(reduce_manifest(manifest, ""), databases=manifest.databases),
        )

    def is_of_lineage(self, lineage: Lineage) -> bool:
        """Return whether a cluster or its predecessor used the name. A staging cluster has names of its own."""
        return self.cluster_id == lineage.cluster_id or (
            lineage.descends_from(self.cluster_id) and self.cluster_name == lineage.name
        )

    @property
    def audience(self) -> object:
        """A value that is equal for uses that the same requests can see."""
        return self.cluster_id, self.snapshot and frozenset(database.id for database in self.snapshot.databases)


def list_name_uses(repository: Repository, name: str, manifests: Iterable[Manifest] = ()) -> list[NameUse]:
    """Return the recorded uses of a name, and its uses as a label in `manifests`, oldest first.

    Read the manifests before this call, because a deletion writes the record first.
    """
    uses = {manifest.snapshot_id: NameUse.from_manifest(manifest) for manifest in manifests if manifest.label == name}
    folder = _format_folder(name)
    for object_name in _list_records(repository, folder):
        use_id = object_name.removeprefix(f"{folder}/").removesuffix(_SUFFIX)
        if use_id not in uses:
            uses[use_id] = read_name_record(repository, object_name) or NameUse(name, use_id)
    return sorted(uses.values(), key=lambda use: (use.time_ms, use.id))


@contextlib.contextmanager
def compare_names_with(list_windows: Callable[[], Iterable[RecoveryWindow]]) -> Iterator[None]:
    """Make each lookup of a name in the block also search other repositories, which may know of a repeated use.

    `list_windows` is called only when a label or a restore point was found.
    """
    with _LIST_OTHER_WINDOWS.set(list_windows):
        yield


def list_uses_elsewhere(name: str) -> Iterator[NameUse]:
    """Yield the uses of a name in the repositories of `compare_names_with`. A use may occur more than once."""
    for window in _LIST_OTHER_WINDOWS.get(list)():
        yield from (use for use in _iter_window_points(window) if use.name == name)
        yield from list_name_uses(window.repository, name, window.manifests)


def index_name_uses(window: RecoveryWindow) -> dict[str, NameUse | None]:
    """Return all uses that a repository knows, by record name. A use is None if its record would have to be read."""
    labels = (NameUse.from_manifest(manifest) for manifest in window.manifests if manifest.label)
    present = {_format_record_name(use): use for use in (*labels, *_iter_window_points(window))}
    return dict.fromkeys(_list_records(window.repository)) | present


def record_name_uses(repository: Repository, name: str, uses: Iterable[NameUse]) -> None:
    """Record these uses of one name, as far as that is needed. This is safe to repeat."""
    recorded = list_name_uses(repository, name)
    recorded_ids = {use.id for use in recorded}
    counts = Counter(use.audience for use in recorded)
    for use in uses:
        if use.id not in recorded_ids and counts[use.audience] < _RECORDS_PER_AUDIENCE:
            _write_record(repository, use)
            counts[use.audience] += 1


def record_repeated_labels(window: RecoveryWindow) -> None:
    """Record the labels that several snapshots have, while their manifests are readable. Version 0.7.0 did not."""
    manifests_by_label = defaultdict[str, list[Manifest]](list)
    for manifest in window.manifests:
        manifests_by_label[manifest.label].append(manifest)
    for label, manifests in manifests_by_label.items():
        if label and len(manifests) > 1:
            record_name_uses(window.repository, label, map(NameUse.from_manifest, manifests))


def list_archived_uses(
    timelines: Iterable[Timeline], name: str, cluster_ids: Collection[str], manifests: Collection[Manifest] = ()
) -> list[NameUse]:
    """Return the restore points with this name in the timelines of these clusters. `manifests` name the clusters."""
    uses = (use for timeline in timelines for use in _iter_point_uses(timeline, cluster_ids, manifests))
    return [use for use in uses if use.name == name]


def record_restore_points(
    window: RecoveryWindow, timeline: Timeline, cluster_ids: Collection[str], until: ChangePosition | None = None
) -> None:
    """Record the restore points of a timeline of one of these clusters, before it is pruned up to `until` or whole."""
    repository = window.repository
    requests = ((use, 0) for use in _iter_point_uses(timeline, cluster_ids, window.manifests, until))
    list(run_ahead(partial(_write_record, repository), requests, repository.location))


def _iter_window_points(window: RecoveryWindow) -> Iterator[NameUse]:
    cluster_ids = {manifest.cluster_id for manifest in window.manifests}
    for timeline in window.timelines.values():
        yield from _iter_point_uses(timeline, cluster_ids, window.manifests)


def _iter_point_uses(
    timeline: Timeline,
    cluster_ids: Collection[str],
    manifests: Collection[Manifest],
    until: ChangePosition | None = None,
) -> Iterator[NameUse]:
    cluster_id = next((owner for owner in cluster_ids if is_timeline_of(timeline.id, owner)), None)
    if cluster_id is None:
        return
    cluster_name = next((manifest.cluster_name for manifest in manifests if manifest.cluster_id == cluster_id), "")
    for point in timeline.list_archived_points():
        if until is None or point.position <= until:
            use_id = f"{timeline.archive.folder}.{point.position.log_index}"
            yield NameUse(
                point.name, use_id, cluster_id, cluster_name, point.time_ms, point.user, is_restore_point=True
            )


def copy_name_uses(source: Repository, target: Repository) -> None:
    """Copy all records that `target` lacks. This lists every name that was ever used, so call it rarely."""
    if object_names := _list_records(source):
        for object_name in sorted(object_names - _list_records(target)):
            if (use := read_name_record(source, object_name)) is not None:
                _write_record(target, use)


def _format_folder(name: str) -> str:
    # A name can contain characters that an object's name cannot.
    return f"{storage.NAMES}/{compute_digest(name.encode()).hex()[:32]}"


def _format_record_name(use: NameUse) -> str:
    return f"{_format_folder(use.name)}/{use.id}{_SUFFIX}"


def _list_records(repository: Repository, folder: str = storage.NAMES) -> set[str]:
    return {info.name for info in repository.objects.list_objects(folder) if info.name.endswith(_SUFFIX)}


def read_name_record(repository: Repository, object_name: str) -> NameUse | None:
    """Return a record, or None if it is damaged."""
    try:
        use = unseal_json_as(NameUse, repository.objects.get(object_name))
    except (FileNotFoundError, DamagedObject, MalformedObject) as error:
        event_log.debug("could not read the record of a name", object=object_name, error=str(error))
        return None
    return use if _format_record_name(use) == object_name else None


def _write_record(repository: Repository, use: NameUse) -> None:
    object_name = _format_record_name(use)
    if repository.objects.put_if_absent(object_name, seal_json(use)):
        repository.lock_object(object_name)
