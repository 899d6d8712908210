"""The manifest, which describes a snapshot and lists its objects. See docs/formats/snapshot.md, "Manifest".

A backup writes the manifest last, so a snapshot exists only once its manifest does. This module also defines snapshot
ids, which are safe in file names, sort by time, and are short enough to type.
"""

import re
from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec

from quiesce.errors import SnapshotTooLarge, SnapshotUnreadable
from quiesce.limits import DATABASES, LABEL_KEEP_DAYS, SNAPSHOT_PAGES
from quiesce.records.changes import END_OF_ENTRY, ChangePosition
from quiesce.text import DAY_MS, MAX_DURATION_MS
from quiesce_core.snapshot.containers import (
    MAX_PACK_BYTES,
    MAX_SEALED_BYTES,
    MalformedObject,
    seal_json,
    unseal_json,
    unseal_json_as,
)
from quiesce_core.snapshot.pages import BUILD_OWNERS_LEVEL, GUARANTEED_TABLE_ROWS, MAX_TABLE_BYTES, PageTable

# The alias for the newest snapshot, which therefore cannot be an id.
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


def may_be_newer(snapshot_id: str, other_id: str) -> bool:
    """Return whether a snapshot may be newer than another one, judging only by their ids.

    Ids sort by time, except within one second, where their random suffixes decide the order.
    """
    if is_generated_snapshot_id(other_id):
        other_timestamp, _ = other_id.split("-")
        return snapshot_id > other_timestamp
    return snapshot_id > other_id


# Only a snapshot with deltas has a format above 1.
FORMAT_VERSION = 1
FORMAT_WITH_DELTAS = 3
# Format 2 uses an older kind of delta. It is still read, but no longer written.
_READABLE_FORMATS = (FORMAT_VERSION, 2, FORMAT_WITH_DELTAS)
# A placeholder for manifests that only describe a state, and are never published.
NO_DIGEST = "0" * 64

# Manifests are untrusted input. Their digests become file names, and their numbers go into fixed-width message fields.
Digest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$", max_length=64)]
Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
# Unix milliseconds up to the year 9999.
Time = Annotated[int, msgspec.Meta(ge=0, lt=253_402_300_800_000)]
# Matches the coordinator's limit.
_MAX_POLICIES = 1_000
MAX_NAMED_INDEXES = 1_000
# Older ancestors are forgotten, and are treated as unrelated clusters.
MAX_ANCESTORS = 100
MAX_KNOWN_REPOSITORIES = 1_000
MAX_USER_TABLE_BYTES = 128 << 20
# The number of packs that always fit in a manifest of MAX_SEALED_BYTES, along with its other fields.
GUARANTEED_PACKS = 140_000
# The parentheses keep it apart from user names.
SCHEDULE_REQUESTER = "(schedule)"

Name = Annotated[str, msgspec.Meta(max_length=512)]
NodeId = Annotated[str, msgspec.Meta(pattern="^[0-9]{1,20}$")]


class ManifestPosition(msgspec.Struct, frozen=True):
    """The log position of a snapshot. `time_ms` is its wall-clock time, in Unix milliseconds."""

    term: Count
    index: Count
    time_ms: Time
    epoch: Count


class Takeover(msgspec.Struct, frozen=True):
    """The point at which a promoted standby stopped following the archive of its primary, `cluster_id`.

    The standby applied all changes up to `position`, and all changes before `time_ms`, which is in Unix milliseconds
    on the primary's clocks.
    """

    cluster_id: Name
    timeline_id: Name
    index: Count
    number: Annotated[int, msgspec.Meta(ge=0, le=END_OF_ENTRY)]
    time_ms: Time

    @property
    def position(self) -> ChangePosition:
        """The last position in the primary's log that the standby applied."""
        return ChangePosition(self.index, self.number)


class Ancestor(msgspec.Struct, frozen=True):
    """A cluster from which another cluster descends. `index` is the last log index that the descendant inherited."""

    cluster_id: Name
    index: Count
    # Its last index in the repository at the time of the restore, or 0 if unknown. A higher index proves that the
    # ancestor kept running.
    end_index: Count = 0
    # Set if the descendant was its standby and was promoted, except in a rehearsal.
    takeover: Takeover | None = None

    @property
    def is_salvaged(self) -> bool:
        """Whether the descendant was made from one of its nodes. Only a restore or a standby sets `end_index`."""
        return not self.end_index


class DatabaseSummary(msgspec.Struct, frozen=True):
    """A database in the snapshot. `bytes_raw` is the size of its segments before compression."""

    name: Name
    id: Count
    records: Count
    segments: Count
    bytes_raw: Count


class TableSummary(msgspec.Struct, frozen=True):
    """A reference to the page table object, which is named after the BLAKE3-256 of its bytes."""

    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_TABLE_BYTES)]
    rows: Count


class UserTableSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """A reference to the user table object, which is named after the BLAKE3-256 of its bytes."""

    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_USER_TABLE_BYTES)]
    user_count: Count
    token_count: Count
    # Whether the cluster's change log records later changes to users. Early versions did not archive them.
    changes_logged: bool = False
    # The accounts key that encrypts the object, in hexadecimal. Empty if only the repository's encryption protects it.
    key_id: Name = ""
    # Set only after archived changes are applied: the users that are omitted because their last change has no secret.
    lost_users: tuple[str, ...] = ()


class PackSummary(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """A pack to which the page table refers. Its name is the BLAKE3-256 of its bytes.

    A month of hourly snapshots of a terabyte contains 20 million of these entries, nearly all duplicates. Code that
    visits all manifests should therefore collect them in sets, and process each distinct pack once.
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
    # The objects that the backup has added, including a published manifest. In manifests up to 0.6.0, only the packs.
    bytes_uploaded: Count
    # Pack bytes that the backup downloaded from the repository, mostly the bases of deltas.
    bytes_downloaded: Count = 0
    # Pages that are stored as deltas, regardless of which backup uploaded them.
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
    # The list is truncated to MAX_NAMED_INDEXES entries. The count includes all unbuilt indexes.
    unbuilt_indexes: Annotated[list[UnbuiltIndex], msgspec.Meta(max_length=MAX_NAMED_INDEXES)]
    unbuilt_index_count: Count
    # Whether the snapshot includes the id allocation, the owners of DICTIONARY keys, and the list of unbuilt indexes.
    has_full_state: bool = True

    @property
    def may_lack_key_owners(self) -> bool:
        """Whether an index was being built, and the snapshot has the format of 0.7.0, without its owner pages."""
        return self.level < BUILD_OWNERS_LEVEL and any(not index.failed for index in self.unbuilt_indexes)


class ProtectionDocument(msgspec.Struct, frozen=True):
    """A document of class `Protection` in the database `system`. Only the coordinator interprets `protection`."""

    location: Annotated[str, msgspec.Meta(max_length=1 << 13)]
    protection: Annotated[str, msgspec.Meta(max_length=1 << 16)]


class SnapshotContent(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a manifest that describes the snapshot's data and objects. It is all that object checks need."""

    snapshot_id: str
    content_id: Digest
    # The digest of the counts and checksums of all record clusters. Empty if any page table row has no checksum.
    records_checksum: Name = ""
    # True if the snapshot contains all databases of the cluster, not only selected ones.
    complete: bool
    databases: Annotated[list[DatabaseSummary], msgspec.Meta(max_length=DATABASES)]
    table: TableSummary
    packs: list[PackSummary]
    # None if users are not included, for example in a backup of selected databases.
    user_table: UserTableSummary | None = None
    totals: Totals
    format: int = FORMAT_VERSION

    @property
    def size_limit_fraction(self) -> float:
        """The fraction used of the tightest size limit (pages, segments or packs). At 1, the limit is reached."""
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
    """A snapshot's content, plus the identity, lineage and settings of the cluster that it was taken from."""

    cluster_id: Name
    cluster_name: Name
    log_position: ManifestPosition
    # The log time of the checkpoint, or 0 if unknown. It links the snapshot to the archive of its own lineage.
    checkpoint_log_time_ms: Count = 0
    source: SourceState
    # Nearest first.
    ancestors: Annotated[list[Ancestor], msgspec.Meta(max_length=MAX_ANCESTORS)] = []
    # The ids of clusters with the same name that an operator confirmed to be outside this lineage.
    unrelated_clusters: list[Name] = []
    # The ids of snapshots that this cluster took before it was rolled back, as confirmed by an operator.
    abandoned_snapshots: list[Name] = []
    # The timeline that began when an operator confirmed such a new lineage, and the timelines before it.
    timeline: Name = ""
    earlier_timelines: list[Name] = []
    # The cluster's policies, or None if unknown. A restored cluster inherits them in a paused state.
    policies: Annotated[list[PolicyDocument], msgspec.Meta(max_length=_MAX_POLICIES)] | None = None
    # The protection that the cluster has recorded for each repository. A restored cluster inherits these records.
    repositories: Annotated[list[ProtectionDocument], msgspec.Meta(max_length=MAX_KNOWN_REPOSITORIES)] = []
    # The certificate authorities that the cluster trusted. A staging cluster must trust none of them.
    authority_fingerprints: list[Digest] = []

    @property
    def timeline_id(self) -> str:
        """The id of the archive that contains the later changes. A cluster's first timeline uses the cluster id."""
        return self.timeline or self.cluster_id


class Manifest(SnapshotState, frozen=True, kw_only=True):
    """A snapshot's content, the cluster's state, and details of the backup run, stored as one flat document.

    The snapshot worker creates the manifest, and the coordinator adds its own fields before publishing it.
    """

    node_id: Count
    # If not empty, how the first pass differed from the rolling checksums, which caused all records to be read again.
    reread_reason: str = msgspec.field(default="", name="reread_why")
    # The snapshot from which unchanged pages were reused. This snapshot does not depend on it.
    base: str | None
    # Unix milliseconds on the node's clock.
    started_ms: Time
    ended_ms: Time
    # The job that took the snapshot, with its steps and its drain.
    impact: dict[str, Any] | None = None
    # The content id that each replica has confirmed or computed at the log position, by node id.
    replica_content_ids: dict[NodeId, Name] | None = None
    software: str = ""
    # The policy in cluster `cluster_id` whose retention and copies apply to the snapshot, if any.
    policy: Name = ""
    # True if the snapshot belongs to a policy, but was not started by its schedule.
    manual_run: bool = False
    # A user name, or a word in parentheses such as `(schedule)`. Empty in older snapshots.
    requested_by: Name = ""
    # The label that the request specified, if any.
    label: Name = ""
    # How long the request wanted the snapshot to be kept, or 0 if it did not say.
    keep_for_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_DURATION_MS)] = 0

    @property
    def keep_until_ms(self) -> int:
        """Until when retention keeps the snapshot in any case, or 0. A snapshot without a policy then expires."""
        keep_for_ms = self.keep_for_ms or (LABEL_KEEP_DAYS * DAY_MS if self.label and self.policy else 0)
        return keep_for_ms and max(self.log_position.time_ms, self.ended_ms) + keep_for_ms

    @property
    def requester(self) -> str:
        """Who requested the snapshot, or an empty string if that is unknown."""
        is_scheduled = self.policy and not self.manual_run
        return self.requested_by or (SCHEDULE_REQUESTER if is_scheduled else "")


def summarise_databases(table: PageTable) -> list[DatabaseSummary]:
    """Return the totals of each database in a table."""
    records = [0] * len(table.databases)
    segments = [0] * len(table.databases)
    bytes_raw = [0] * len(table.databases)
    for row in table.rows:
        records[row.database] += row.records
        segments[row.database] += 1
        bytes_raw[row.database] += row.raw_length
    return [
        DatabaseSummary(database.name, database.id, records[index], segments[index], bytes_raw[index])
        for index, database in enumerate(table.databases)
    ]


def reduce_manifest(manifest: Manifest, name: str) -> Manifest:
    """Return a redacted manifest for a user who may read only the database `name`.

    The fields are an allowlist, so a new field stays hidden until it is added here. The result references no objects,
    and its content id, page table and totals are zeroed.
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
        requested_by=manifest.requester,
        label=manifest.label,
        source=source,
        databases=[database for database in manifest.databases if database.name == name],
        complete=False,
        content_id=NO_DIGEST,
        table=TableSummary(NO_DIGEST, size=0, rows=0),
        packs=[],
        totals=Totals(**dict.fromkeys(Totals.__struct_fields__, 0)),
        base=None,
    )


def add_manifest_to_uploads(manifest: Manifest) -> Manifest:
    """Return a manifest whose `bytes_uploaded` includes its own size, apart from the digits that the sum may gain."""
    bytes_uploaded = manifest.totals.bytes_uploaded + len(seal_json(manifest))
    return msgspec.structs.replace(
        manifest, totals=msgspec.structs.replace(manifest.totals, bytes_uploaded=bytes_uploaded)
    )


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode a manifest as sealed JSON, and verify that it can be read back.

    Raises:
        SnapshotTooLarge: it lists more packs than readers accept.
        SnapshotUnreadable: readers would reject one of its values.
    """
    data = seal_json(manifest)
    if len(data) > MAX_SEALED_BYTES:
        raise SnapshotTooLarge(object="manifest", size=len(data), limit=MAX_SEALED_BYTES)
    try:
        decode_manifest(data)
    except MalformedObject as error:
        raise SnapshotUnreadable(object="manifest", detail=error) from error
    return data


def encode_withdrawal(snapshot_id: str, reason: str) -> bytes:
    """Return a withdrawal: a tombstone that is stored at a manifest's key, so the snapshot can never be published."""
    return seal_json({"format": FORMAT_VERSION, "withdrawn": snapshot_id, "why": reason})


def is_withdrawal(data: bytes) -> bool:
    """Return whether the object at a manifest's key is a withdrawal."""
    try:
        return "withdrawn" in unseal_json(data)
    except MalformedObject:
        return False


def decode_manifest(data: bytes) -> Manifest:
    """Verify and decode a stored manifest.

    Raises:
        MalformedObject: the object was modified, or its format version is unknown.
    """
    manifest = unseal_json_as(Manifest, data, *_READABLE_FORMATS, upgrade=_upgrade_manifest)
    if not is_snapshot_id(manifest.snapshot_id):
        raise MalformedObject(f"`{manifest.snapshot_id}` is not a valid snapshot id")
    return manifest


def _upgrade_manifest(document: dict[str, Any]) -> dict[str, Any]:
    """Convert a stored manifest, which is not validated yet, to the current form. All such conversions belong here.

    Versions 0.1 and 0.2 used the cluster name as the id, and wrote no `source`. Below cluster level 3, snapshots did
    not include the full state. Other missing keys get the defaults of `Manifest`.
    """
    source = document.get("source")
    if source is None:
        source = {"level": 0, "next_database": 1, "unbuilt_indexes": [], "unbuilt_index_count": 0}
    if isinstance(source, dict):
        source = {"has_full_state": source.get("level") not in (0, 1, 2)} | source
    return document | {"source": source, "cluster_name": document.get("cluster_name") or document.get("cluster_id")}
