"""Counts the records that come and go with classes and record clusters, for the plan of an undo."""

from collections.abc import Mapping

from quiesce.records.schema import Schema
from quiesce_core.recovery.schema.planning import count_cluster_records
from quiesce_core.recovery.schema.tracing import ItemKey, ItemKind, build_class_key


def count_dropped_records(live: Schema, final: Schema, final_counts: Mapping[int, int]) -> dict[ItemKey, int]:
    """Return the number of records in each class and record cluster that only one of the two schemas has.

    `final_counts` is the number of records that each record cluster will contain after the undo.
    """
    live_counts = count_cluster_records(live)
    counts = {}
    for schema, other, records in ((live, final, live_counts), (final, live, final_counts)):
        for cluster_id in schema.clusters.keys() - other.clusters.keys():
            counts[ItemKey(ItemKind.CLUSTER, cluster_id)] = records.get(cluster_id, 0)
        for name in schema.classes.keys() - other.classes.keys():
            cluster_ids = schema.classes[name].cluster_ids
            counts[build_class_key(name)] = sum(records.get(cluster_id, 0) for cluster_id in cluster_ids)
    return counts
