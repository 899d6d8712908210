"""The manifest: describes a snapshot and lists its objects. Format: docs/formats/snapshot.md, "Manifest".

Snapshot ids are used in file names, sort by time, and are short enough to type.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec

from quiesce import reasons
from quiesce.limits import DATABASES, SNAPSHOT_PAGES
from quiesce.records.changes import END_OF_ENTRY, ChangePosition
from quiesce_core.snapshot.containers import (
    MAX_PACK_BYTES,
    MAX_SEALED_BYTES,
    MalformedObject,
    seal_json,
    unseal_json,
    unseal_json_as,
)
from quiesce_core.snapshot.pages import GUARANTEED_TABLE_ROWS, MAX_TABLE_BYTES, PageTable

# This stands for the newest snapshot, so it cannot be an id.
LATEST = "latest"
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}")
_GENERATED_ID = re.compile(r"[0-9]{8}T[0-9]{6}Z-[0-9a-f]{6}")


def is_snapshot_id(text: str) -> bool:
    """Return whether `text` can be a snapshot id: letters, digits, `-` and `_`, but not `latest`."""
    return text != LATEST and _ID.fullmatch(text) is not None


def is_generated_snapshot_id(text: str) -> bool:
    """Return whether `text` has the form that `build_snapshot_id` returns."""
    return _GENERATED_ID.fullmatch(text) is not None


def build_snapshot_id(time_ms: int, random_bits: int) -> str:
    """Return an id such as `20261123T104502Z-3fa9c1`, from Unix milliseconds and at least 24 random bits."""
    timestamp = datetime.fromtimestamp(time_ms / 1000, tz=UTC)
    return f"{timestamp:%Y%m%dT%H%M%SZ}-{random_bits & 0xFFFFFF:06x}"


# Only a snapshot with deltas has a format above 1.
FORMAT_VERSION = 1
FORMAT_WITH_DELTAS = 3
# Format 2 has an older kind of delta, and is only read.
_READABLE_FORMATS = (FORMAT_VERSION, 2, FORMAT_WITH_DELTAS)
# In a manifest that only describes a state, and is never published.
NO_DIGEST = "0" * 64

# Manifests are not trusted. Their digests become names of files, and their numbers go into messages with fixed sizes.
Digest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$", max_length=64)]
Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
# Unix milliseconds up to the year 9999.
Time = Annotated[int, msgspec.Meta(ge=0, lt=253_402_300_800_000)]
# The limit of the coordinator.
_MAX_POLICIES = 1_000
MAX_NAMED_INDEXES = 1_000
# Older ancestors are forgotten, and count as unrelated clusters.
MAX_ANCESTORS = 100
MAX_KNOWN_REPOSITORIES = 1_000
MAX_USER_TABLE_BYTES = 128 << 20
# This many packs fit into a manifest of MAX_SEALED_BYTES, beside its other fields.
GUARANTEED_PACKS = 140_000
Name = Annotated[str, msgspec.Meta(max_length=512)]
NodeId = Annotated[str, msgspec.Meta(pattern="^[0-9]{1,20}$")]


class ManifestPosition(msgspec.Struct, frozen=True):
    """The log position of a snapshot. `time_ms` is the calendar time of this position, in Unix milliseconds."""

    term: Count
    index: Count
    time_ms: Time
    epoch: Count


class Takeover(msgspec.Struct, frozen=True):
    """Where a promoted standby left the archive of its primary, `cluster_id`.

    It has all changes up to `position`, and all before `time_ms`, in Unix milliseconds on the clocks of the primary.
    """

    cluster_id: Name
    timeline_id: Name
    index: Count
    number: Annotated[int, msgspec.Meta(ge=0, le=END_OF_ENTRY)]
    time_ms: Time

    @property
    def position(self) -> ChangePosition:
        """The last position in the log of the primary that the standby has applied."""
        return ChangePosition(self.index, self.number)


class Ancestor(msgspec.Struct, frozen=True):
    """A cluster from which another one was restored or salvaged, and the last index of its log that was taken over."""

    cluster_id: Name
    index: Count
    # Its last index in the repository at the restore. A later one shows that it has continued. 0: unknown.
    end_index: Count = 0
    # Set if the descendant was its standby, and was promoted. A rehearsal does not count.
    takeover: Takeover | None = None


class DatabaseSummary(msgspec.Struct, frozen=True):
    """A database in the snapshot. `bytes_raw` is the size of its segments before compression."""

    name: Name
    id: Count
    records: Count
    segments: Count
    bytes_raw: Count


class TableSummary(msgspec.Struct, frozen=True):
    """The object with the page table. Its name is the BLAKE3-256 of its bytes."""

    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_TABLE_BYTES)]
    rows: Count


class UserTableSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """The object with the users, and the numbers of users and tokens in it. Its name is the BLAKE3-256 of its bytes."""

    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_USER_TABLE_BYTES)]
    user_count: Count
    token_count: Count
    # Whether the cluster's change log has the later changes of users. The first archives lacked them.
    changes_logged: bool = False
    # Only after archived changes: the users that are left out, because their last change lacks its secret.
    lost_users: tuple[str, ...] = ()


class PackSummary(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """A pack to which the page table refers. Its name is the BLAKE3-256 of its bytes.

    Hourly snapshots of a terabyte have 20 million of these entries after a month, and nearly all are repetitions. So
    code that visits all manifests puts them into sets, and does its real work once for each distinct pack.
    """

    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_PACK_BYTES)]


class Totals(msgspec.Struct, frozen=True):
    """Totals of the snapshot and its cost: bytes read from the checkpoint, and bytes uploaded to the repository."""

    records: Count
    # Pages with at least one record, and database pages.
    pages: Count
    # Pages that were not read, because their stamps show that they have not changed since the base snapshot.
    pages_reused: Count
    # Pages that were read, but whose content was already in the repository.
    pages_matched: Count
    pages_uploaded: Count
    bytes_raw: Count
    bytes_stored: Count
    bytes_read: Count
    bytes_uploaded: Count
    # Bytes of packs that the backup has fetched from the repository, mostly the bases of deltas.
    bytes_downloaded: Count = 0
    # Pages that are stored as deltas, whichever backup has uploaded them.
    delta_pages: Count = 0


class PolicyDocument(msgspec.Struct, frozen=True):
    """A document of class `Policy` in the database `system`. Only the coordinator interprets `policy`."""

    name: Name
    policy: Annotated[str, msgspec.Meta(max_length=1 << 20)]


class UnbuiltIndex(msgspec.Struct, frozen=True):
    """An index that is not in the snapshot. It was being built, or its build had `failed`."""

    database: Name
    name: Name
    failed: bool


class SourceState(msgspec.Struct, frozen=True):
    """Facts about the cluster at the log position that are not part of the content id."""

    level: Count
    # The lowest id that no database has ever had.
    next_database: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]
    # The first MAX_NAMED_INDEXES of them, and the number of all.
    unbuilt_indexes: Annotated[list[UnbuiltIndex], msgspec.Meta(max_length=MAX_NAMED_INDEXES)]
    unbuilt_index_count: Count
    # Whether the snapshot has the id allocation and the owners of DICTIONARY keys, and names its unbuilt indexes.
    has_full_state: bool = True


class ProtectionDocument(msgspec.Struct, frozen=True):
    """A document of class `Protection` in the database `system`. Only the coordinator interprets `protection`."""

    location: Annotated[str, msgspec.Meta(max_length=1 << 13)]
    protection: Annotated[str, msgspec.Meta(max_length=1 << 16)]


class SnapshotContent(msgspec.Struct, frozen=True, kw_only=True):
    """The first part of a manifest: the data of a snapshot, and its objects. Checks of objects need no more."""

    snapshot_id: str
    content_id: Digest
    # The digest of the counts and checksums of all record clusters. Empty: a row of the table has no checksum.
    records_checksum: Name = ""
    # True if the snapshot contains all databases of the cluster, not only selected ones.
    complete: bool
    databases: Annotated[list[DatabaseSummary], msgspec.Meta(max_length=DATABASES)]
    table: TableSummary
    packs: list[PackSummary]
    # None: the snapshot has no users, for example because the repository is plain, or the backup selected databases.
    user_table: UserTableSummary | None = None
    totals: Totals
    format: int = FORMAT_VERSION

    @property
    def size_limit_fraction(self) -> float:
        """How close the snapshot is to the nearest limit of its size: pages, segments or packs. 1 is the limit."""
        return max(
            self.totals.pages / SNAPSHOT_PAGES,
            self.table.rows / GUARANTEED_TABLE_ROWS,
            len(self.packs) / GUARANTEED_PACKS,
        )

    def contains_databases_of(self, other: SnapshotContent) -> bool:
        """Return whether this snapshot contains all databases of the other one, and can therefore replace it."""
        if self.complete or other.complete:
            return self.complete
        return {database.name for database in other.databases} <= {database.name for database in self.databases}


class SnapshotState(SnapshotContent, frozen=True, kw_only=True):
    """The content, and the state of the cluster that it comes from: its identity, its lineage and its settings."""

    cluster_id: Name
    cluster_name: Name
    log_position: ManifestPosition
    # The archive of the snapshot's own lineage has a checkpoint with this log time. 0: unknown.
    checkpoint_log_time_ms: Count = 0
    source: SourceState
    # The nearest first.
    ancestors: Annotated[list[Ancestor], msgspec.Meta(max_length=MAX_ANCESTORS)] = []
    # What an operator has confirmed to be outside this lineage: ids of clusters that have the same name, and ids of
    # snapshots that this cluster made before it was set back to an earlier state.
    unrelated_clusters: list[Name] = []
    abandoned_snapshots: list[Name] = []
    # The timeline that began when an operator confirmed such a new lineage, and the timelines before it.
    timeline: Name = ""
    earlier_timelines: list[Name] = []
    # The policies of the cluster. A restored cluster gets them, and they are paused there. None: they are unknown.
    policies: Annotated[list[PolicyDocument], msgspec.Meta(max_length=_MAX_POLICIES)] | None = None
    # What the cluster remembers about its repositories. A restored cluster remembers the same.
    repositories: Annotated[list[ProtectionDocument], msgspec.Meta(max_length=MAX_KNOWN_REPOSITORIES)] = []
    # The certificate authorities that the cluster trusted. A staging cluster must trust none of them.
    authority_fingerprints: list[Digest] = []

    @property
    def timeline_id(self) -> str:
        """The id of the archive that has the later changes. The first timeline of a cluster has the cluster's id."""
        return self.timeline or self.cluster_id


class Manifest(SnapshotState, frozen=True, kw_only=True):
    """The content, the cluster's state, and the run of the backup. It is stored as one flat document.

    The worker creates the manifest, and the coordinator adds what only it knows before publishing.
    """

    node_id: Count
    # Not empty: the first pass did not match the rolling checksums in this way, so all records were read again.
    reread_reason: str = msgspec.field(default="", name="reread_why")
    # The snapshot from which unchanged pages were reused. This snapshot does not depend on it.
    base: str | None
    # Unix milliseconds on the node's clock.
    started_ms: Time
    ended_ms: Time
    # The impact on clients, as the coordinator measured it.
    impact: dict[str, Any] | None = None
    # The content id that each replica has confirmed or computed at the log position, by node id.
    replica_content_ids: dict[NodeId, Name] | None = None
    software: str = ""
    # The policy of the cluster `cluster_id` that started the backup; empty: a user started it.
    policy: Name = ""
    # True if an operator started this run of the policy, and not its schedule.
    manual_run: bool = False


def summarise_databases(table: PageTable) -> list[DatabaseSummary]:
    """Return the totals of each database in a table."""
    totals_by_database = [[0, 0, 0] for _ in table.databases]
    for row in table.rows:
        totals = totals_by_database[row.database]
        totals[0] += row.records
        totals[1] += 1
        totals[2] += row.raw_length
    return [
        DatabaseSummary(database.name, database.id, *totals)
        for database, totals in zip(table.databases, totals_by_database, strict=True)
    ]


def reduce_manifest(manifest: Manifest, name: str) -> Manifest:
    """Return what a reader of one database may know of a manifest. A new field stays secret until it is added here.

    The result names no objects. Its content id, its table and its totals are zeros.
    """
    indexes = [index for index in manifest.source.unbuilt_indexes if index.database == name]
    source = msgspec.structs.replace(manifest.source, unbuilt_indexes=indexes, unbuilt_index_count=len(indexes))
    return Manifest(
        snapshot_id=manifest.snapshot_id,
        cluster_id=manifest.cluster_id,
        cluster_name=manifest.cluster_name,
        ancestors=manifest.ancestors,
        authority_fingerprints=manifest.authority_fingerprints,
        node_id=manifest.node_id,
        log_position=manifest.log_position,
        started_ms=manifest.started_ms,
        ended_ms=manifest.ended_ms,
        software=manifest.software,
        source=source,
        databases=[database for database in manifest.databases if database.name == name],
        complete=False,
        content_id=NO_DIGEST,
        table=TableSummary(NO_DIGEST, 0, 0),
        packs=[],
        totals=Totals(**dict.fromkeys(Totals.__struct_fields__, 0)),
        base=None,
    )


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the bytes of a manifest.

    Raises:
        SnapshotTooLarge: it names more packs than readers accept.
        SnapshotUnreadable: readers would refuse a value.
    """
    data = seal_json(manifest)
    if len(data) > MAX_SEALED_BYTES:
        raise reasons.snapshot_too_large(object="manifest", size=len(data), limit=MAX_SEALED_BYTES)
    try:
        decode_manifest(data)
    except MalformedObject as error:
        raise reasons.snapshot_unreadable(object="manifest", detail=error) from error
    return data


def encode_withdrawal(snapshot_id: str, reason: str) -> bytes:
    """Return the object that takes the name of a manifest, so that the snapshot can never be published."""
    return seal_json({"format": FORMAT_VERSION, "withdrawn": snapshot_id, "why": reason})


def is_withdrawal(data: bytes) -> bool:
    """Return whether an object with the name of a manifest is a withdrawal."""
    try:
        return "withdrawn" in unseal_json(data)
    except MalformedObject:
        return False


def decode_manifest(data: bytes) -> Manifest:
    """Return the manifest in an object.

    Raises:
        MalformedObject: the object was changed, or the version of its format is unknown.
    """
    manifest = unseal_json_as(Manifest, data, *_READABLE_FORMATS, upgrade=_upgrade_manifest)
    if not is_snapshot_id(manifest.snapshot_id):
        raise MalformedObject(f"`{manifest.snapshot_id}` is not the id of a snapshot")
    return manifest


def _upgrade_manifest(document: dict[str, Any]) -> dict[str, Any]:
    """Return a stored manifest in today's form. Only this function knows what earlier versions wrote.

    Versions 0.1 and 0.2 used the name of a cluster as its id, and wrote no `source`. Below level 3, a snapshot did not
    have the full state. Other missing keys get the defaults of `Manifest`. The document is not validated yet.
    """
    source = document.get("source")
    if source is None:
        source = {"level": 0, "next_database": 1, "unbuilt_indexes": [], "unbuilt_index_count": 0}
    if isinstance(source, dict):
        source = {"has_full_state": source.get("level") not in (0, 1, 2)} | source
    return document | {"source": source, "cluster_name": document.get("cluster_name") or document.get("cluster_id")}
