"""Compares a snapshot's schema with the live schema before a partial recovery. This module does no I/O.

Reusing old record ids is safe only if both schemas belong to the same database. In that case, dropped classes and
record clusters can be recreated under their old ids, because the cluster never assigns a position twice.
"""

from collections.abc import Collection, Iterable

from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import (
    AddRecordCluster,
    ClassDefinition,
    Database,
    RecordCluster,
    ReserveIds,
    SchemaChange,
)
from quiesce_core.schema.changes import change_schema
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor, Manifest


def find_lineage_problem(manifest: Manifest, lineage: Lineage) -> str:
    """Return why a snapshot is not an earlier state of this cluster, or an empty string if it is."""
    if manifest.cluster_id == lineage.cluster_id:
        return ""
    if not lineage.descends_from(manifest.cluster_id):
        return f"the snapshot belongs to another cluster, {manifest.cluster_name} ({manifest.cluster_id})"
    if not lineage.includes(manifest):
        return "the snapshot is newer than the one from which this cluster was restored"
    is_restore_source = lineage.ancestors[0] == Ancestor(manifest.cluster_id, manifest.log_position.index)
    if not is_restore_source and not manifest.source.has_full_state:
        return "the snapshot does not record which ids were used, and they may have been reused after a later restore"
    return ""


def find_identity_problem(old: Schema, live: Schema) -> str:
    """Return why the live database is not a later state of the snapshot's database, or an empty string if it is."""
    if old.id != live.id:
        return f"database `{live.name}` was created or replaced after the snapshot (its id is {live.id}, not {old.id})"
    for cluster_id, cluster in old.clusters.items():
        if cluster_id in live.clusters and live.clusters[cluster_id].next_position < cluster.next_position:
            return f"record cluster {cluster_id} has assigned fewer ids than in the snapshot, so it was rolled back"
    return ""


def find_owner_problem(old: Schema, live: Schema, cluster_ids: Iterable[int]) -> str:
    """Describe the first of the record clusters that now belongs to a different class, or return an empty string."""
    for cluster_id in sorted(live.clusters.keys() & cluster_ids):
        old_owner = _describe_owner(old, cluster_id)
        live_owner = _describe_owner(live, cluster_id)
        if to_lower_case(old_owner) != to_lower_case(live_owner):
            return f"record cluster {cluster_id} belonged to {old_owner}, but now belongs to {live_owner}"
    return ""


def _describe_owner(schema: Schema, cluster_id: int) -> str:
    return f"class `{schema.owners[cluster_id].name}`" if cluster_id in schema.owners else "no class"


def plan_missing_schema(
    old: Schema, live: Schema, class_names: Iterable[str], cluster_ids: Collection[int]
) -> list[SchemaChange]:
    """Return the schema changes that recreate any of the given classes and record clusters that were dropped.

    A class is recreated with its record clusters, properties, indexes and missing super-classes. An existing class
    keeps its current definition. If it was dropped and created again, the old record clusters are added to it.
    """
    dropped_ids = old.clusters.keys() - live.clusters.keys()
    needed_ids = dropped_ids.intersection(cluster_ids)
    owners = [old.owners[cluster_id].name for cluster_id in needed_ids if cluster_id in old.owners]
    classes = _collect_missing_classes(old, live, [*class_names, *owners])
    for definition in classes.values():
        needed_ids |= dropped_ids.intersection(definition.cluster_ids)

    changes: list[SchemaChange] = []
    used_names = {to_lower_case(cluster.name) for cluster in live.clusters.values()}
    for cluster_id in sorted(needed_ids):
        name = choose_cluster_name(old.clusters[cluster_id], used_names)
        changes += (
            SchemaChange(create_cluster=RecordCluster(id=cluster_id, name=name)),
            # Old links may still point to the ids that were in use, so new records must not get them.
            SchemaChange(
                reserve_ids=ReserveIds(cluster=cluster_id, next_position=old.clusters[cluster_id].next_position)
            ),
            # Publishing marks this batch of changes as an import. Only then do the nodes accept old definitions that
            # ordinary clients may not create, such as full-text indexes.
            SchemaChange(publish_cluster=name),
        )
        owner = old.owners.get(cluster_id)
        if owner is not None and owner.name not in classes:
            changes.append(SchemaChange(add_cluster=AddRecordCluster(class_name=owner.name, cluster=name)))

    changes += (SchemaChange(create_class=_keep_clusters(classes[name], needed_ids)) for name in sorted(classes))
    changes += (SchemaChange(create_index=index) for index in old.definition.indexes if index.class_name in classes)
    return changes


def choose_cluster_name(cluster: RecordCluster, used_names: set[str]) -> str:
    """Return a free name for a dropped record cluster that comes back, and add it to the lower-case `used_names`."""
    name = cluster.name
    while to_lower_case(name) in used_names:
        name = f"{name}_{cluster.id}"
    used_names.add(to_lower_case(name))
    return name


def preview_schema(live: Schema, changes: Iterable[SchemaChange]) -> CompiledSchema:
    """Return the schema that the changes would produce. The cluster may assign different ids to new indexes.

    Raises:
        InvalidSchemaChange: the nodes would reject the changes, for example because an index name is taken.
    """
    changes = list(changes)
    definition: Database = live.definition
    next_cluster = max([*live.clusters, *(change.create_cluster.id for change in changes)], default=0) + 1
    next_index = max((index.id for index in definition.indexes), default=0) + 1
    return CompiledSchema(change_schema(definition, changes, next_cluster=next_cluster, next_index=next_index).message)


def _collect_missing_classes(old: Schema, live: Schema, names: list[str]) -> dict[str, ClassDefinition]:
    """Return the old definitions of the named classes and their super-classes, where missing. Consumes `names`."""
    classes = {}
    while names:
        definition = old.get_class(names.pop())
        if to_lower_case(definition.name) not in live.classes and definition.name not in classes:
            classes[definition.name] = definition
            names += definition.super_classes
    return classes


def _keep_clusters(definition: ClassDefinition, cluster_ids: Collection[int]) -> ClassDefinition:
    """Return a copy of a class with only the given record clusters. The ids of the others are in use elsewhere."""
    reduced = ClassDefinition()
    reduced.CopyFrom(definition)
    reduced.cluster_ids[:] = [cluster_id for cluster_id in definition.cluster_ids if cluster_id in cluster_ids]
    if reduced.default_cluster_id not in cluster_ids:
        reduced.ClearField("default_cluster_id")
    return reduced
