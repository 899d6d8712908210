"""The requests with which the generated test of rights asks each method for data.

A method without side effects needs no entry here, because `build_default_probe` fills in its request. Every other
public method must be in `PROBES` or in `CHANGING_METHODS`.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from google.protobuf.descriptor import MethodDescriptor

from quiesce.v1.changes_pb2 import WatchToken
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_OVERWRITE

Fields = dict[str, Any]
# The record clusters of `list_extra_statements`. A recovery keeps their ids.
STAFF_CLUSTER = 16
NOTE_CLUSTER = 17
_CLASSES = ("Note", "Staff")
_CLUSTERS = (NOTE_CLUSTER, STAFF_CLUSTER)
_INDEXES = ("V.tag", "OUser.password")
_KEYS = (("Note.name", b'["note"]'), ("OUser.name", b'["eve"]'))
_QUERIES = ("SELECT FROM Note", "SELECT FROM Staff", "SELECT FROM V", "SELECT owner.password FROM Note")


class Secret(StrEnum):
    """Where a marker is planted."""

    SCHEMA = "schema"
    RECORD = "record"
    PASSWORD = "password"
    # The name of a database, and of its policy.
    NAME = "name"


RECORDS = frozenset({Secret.RECORD, Secret.PASSWORD})


@dataclass(frozen=True)
class Target:
    """What the requests can name. Every request for one database gets `database` in addition."""

    # The newest is last.
    snapshot_ids: Sequence[str]
    job_ids: Sequence[str]
    log_start: WatchToken
    # A policy of another customer, and the snapshot and the jobs that it has made.
    policy: str
    policy_snapshot_id: str
    policy_job_ids: Sequence[str]


@dataclass(frozen=True)
class Probe:
    """How to ask a method for data, and which markers an administrator must then get."""

    build: Callable[[Target], Iterable[Fields]]
    shows: frozenset[Secret] = RECORDS
    # It starts a process or waits for the archive.
    is_slow: bool = False
    # Other users get no records at all, because the response cannot leave out the security classes.
    is_only_for_administrators: bool = False


def _name_record(cluster: int) -> Fields:
    return {"cluster": cluster, "position": 0}


def _ask_snapshots(*variants: Fields) -> Callable[[Target], Iterable[Fields]]:
    return lambda target: ({"snapshot_id": id_, **fields} for id_ in target.snapshot_ids for fields in variants)


def _ask(*variants: Fields) -> Callable[[Target], Iterable[Fields]]:
    return lambda _: variants


def _ask_jobs(target: Target) -> Iterable[Fields]:
    return ({"job_id": job_id} for job_id in (*target.job_ids, *target.policy_job_ids))


def _ask_all_snapshots(target: Target) -> Iterable[Fields]:
    return ({"snapshot_id": id_} for id_ in (*target.snapshot_ids, target.policy_snapshot_id))


def _preview_recoveries(target: Target) -> Iterable[Fields]:
    for snapshot_id in {target.snapshot_ids[0], target.snapshot_ids[-1]}:
        for name in _CLASSES:
            selection = {"classes": [name]}
            yield {
                "snapshot_id": snapshot_id,
                "selection": selection,
                "on_conflict": ON_CONFLICT_OVERWRITE,
                "dry_run": True,
            }


def _index_as_number(class_name: str, field: str) -> Fields:
    """Return a schema change that always fails, with an error that quotes a value."""
    fields = [{"name": field, "key_type": "LONG"}]
    return {"changes": [{"create_index": {"name": "n", "type": "UNIQUE", "class_name": class_name, "fields": fields}}]}


_GETS = [{"ids": [_name_record(cluster)]} for cluster in _CLUSTERS]
_LOOKUPS = [{"index_name": index, "keys": [key]} for index, key in _KEYS]
_SCHEMA = frozenset({Secret.SCHEMA})
# The condition of a recovery quotes a password.
_JOB = frozenset({Secret.PASSWORD})
_NOTHING = frozenset[Secret]()
_NAME = frozenset({Secret.NAME})

PROBES = {
    "Changes/Watch": Probe(lambda target: [{"after": target.log_start}]),
    "Conditions/GetHealth": Probe(_ask({"refresh": True}), _NAME),
    "Databases/AlterSchema": Probe(_ask(_index_as_number("Note", "tag"), _index_as_number("V", "password"))),
    "Databases/Get": Probe(_ask({}), _SCHEMA),
    "Databases/List": Probe(_ask({"all": True}), _SCHEMA),
    "Jobs/Get": Probe(_ask_jobs, _JOB | _NAME),
    "Jobs/List": Probe(_ask({}), _JOB | _NAME),
    "Jobs/Watch": Probe(_ask_jobs, _NOTHING),
    "OrientDbFiles/Export": Probe(_ask({"plain": True}), is_slow=True),
    "Policies/Get": Probe(lambda target: [{"name": "both"}, {"name": target.policy}], _NAME),
    "Policies/List": Probe(_ask({}), _NAME),
    "Policies/ListNextRuns": Probe(_ask({}), _NAME),
    "Query/Command": Probe(_ask(*({"statement": f"LET rows = {query}; RETURN $rows"} for query in _QUERIES))),
    "Query/Select": Probe(_ask(*({"statement": query} for query in _QUERIES))),
    "Records/Combine": Probe(
        _ask({"parts": [*({"get": get} for get in _GETS), *({"lookup": lookup} for lookup in _LOOKUPS)]})
    ),
    "Records/Get": Probe(_ask(*_GETS)),
    "Records/Lookup": Probe(_ask(*_LOOKUPS)),
    "Records/OpenView": Probe(_ask({}), _SCHEMA),
    "Records/ReadRanges": Probe(_ask(*({"index_name": name, "ranges": [{"end": b"\xff"}]} for name in _INDEXES))),
    "Records/Scan": Probe(_ask({"whole_database": True}, {"class_name": "V"}, {"cluster": STAFF_CLUSTER})),
    "Records/ScanIndex": Probe(_ask(*({"index_name": name} for name in _INDEXES))),
    "Records/Write": Probe(
        _ask(*({"operations": [{"delete": {**_name_record(id_), "expected_version": 0}}]} for id_ in _CLUSTERS)),
        _NOTHING,
    ),
    "Recoveries/Run": Probe(_preview_recoveries, is_slow=True),
    "RestorePoints/Wait": Probe(_ask({}), _NOTHING, is_slow=True),
    "Retention/Plan": Probe(lambda target: [{"policy": "both"}, {"policy": target.policy}], _NAME),
    "SnapshotRecords/Get": Probe(_ask_snapshots(*_GETS)),
    "SnapshotRecords/GetHistory": Probe(_ask({}, *({"record": _name_record(id_)} for id_ in _CLUSTERS)), is_slow=True),
    "SnapshotRecords/ListPages": Probe(_ask_snapshots({}), _NOTHING),
    "SnapshotRecords/Open": Probe(_ask_snapshots({}), _SCHEMA),
    "SnapshotRecords/ReadPages": Probe(_ask_snapshots(*({"pages": [{"cluster": id_}]} for id_ in _CLUSTERS))),
    "SnapshotRecords/ReadSegments": Probe(_ask_snapshots({}), is_only_for_administrators=True),
    "Snapshots/Explain": Probe(_ask_all_snapshots, _NAME),
    "Snapshots/Get": Probe(_ask_all_snapshots, _NAME),
    "Snapshots/List": Probe(_ask({}), _NAME),
}

# These methods would change the cluster, and return no stored records. Only users without their right call them.
CHANGING_METHODS = frozenset(
    f"{service}/{method}"
    for service, methods in {
        "Backups": "Create",
        "Databases": "Create Drop Publish",
        "Drills": "Run",
        "Jobs": "Cancel",
        "Node": (
            "AcquireLease AddNode ChangeNodeAddress HoldLevel PromoteNode ReleaseLease ReleaseSpace RemoveNode "
            "RenewLease ReplaceNode ResolveTie SetBackupReplica TransferLeadership"
        ),
        "OrientDbFiles": "Import",
        "Policies": "Apply Create Delete Update",
        "Records": "OpenSession",
        "Recoveries": "AbandonUndo Upload",
        "RestorePoints": "Create",
        "Retention": "Apply Collect",
        "Snapshots": "AcceptLoss AcceptRepository Delete HandOver Pin Restore Unpin",
        "Standby": "CancelDemotion Demote Expect Promote",
        "Users": "Create CreateToken Delete LogIn RevokeTokens SetPassword Update",
    }.items()
    for method in methods.split()
)


def build_default_probe(method: MethodDescriptor) -> Probe:
    """Return a probe that fills in the fields with well-known names."""

    def build(target: Target) -> Iterable[Fields]:
        known = {"snapshot_id": target.snapshot_ids[-1], "job_id": target.job_ids[-1]}
        return [{name: value for name, value in known.items() if name in method.input_type.fields_by_name}]

    return Probe(build, _NOTHING)
