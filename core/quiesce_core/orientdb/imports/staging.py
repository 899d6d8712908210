"""Where an import writes before clients may see it: a hidden database, or hidden record clusters of an existing one.

Both have the same steps, so the importer loads, publishes and rolls back in one way.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from quiesce.errors import QuiesceError
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, RecordCluster, SchemaChange
from quiesce_core.orientdb.imports.merging import DatabaseMerge, MergeClusters
from quiesce_core.orientdb.imports.plan import (
    MAPPING_CLUSTER,
    ImportPlan,
    build_rid_mapping_class,
    build_rid_mapping_index,
)

if TYPE_CHECKING:
    from quiesce.client import AsyncClient

# The last step of a merge adds its records to the indexes, and may wait behind other changes of the schema.
PUBLISH_TIMEOUT_S = 600.0


@dataclass
class StagedDatabase:
    """A new database. Its name is `database` until it is published, and then `final_name`."""

    client: AsyncClient
    database: str
    final_name: str
    plan: ImportPlan
    _database_id: int | None = None

    async def create(self) -> ImportPlan:
        """Create the hidden database with its schema, and return the final plan."""
        plan = self.plan
        self._database_id = (await self.client.raw.create_database(self.database, importing=True)).id
        for changes in plan.build_schema_changes():
            await self.client.raw.alter_schema(self.database, changes)
        if not plan.options.delete_rid_mapping and not plan.rid_map.is_identity:
            plan.mapping_cluster = max(plan.count_expected_records(), default=0) + 1
            changes = [
                SchemaChange(create_cluster=RecordCluster(id=plan.mapping_cluster, name=MAPPING_CLUSTER)),
                SchemaChange(create_class=build_rid_mapping_class(plan.mapping_cluster)),
                SchemaChange(create_index=build_rid_mapping_index()),
            ]
            await self.client.raw.alter_schema(self.database, changes)
        return plan

    async def publish(self, plan: ImportPlan, reserved_ids: list[SchemaChange]) -> None:
        """Show the database to clients."""
        if reserved_ids:
            await self.client.raw.alter_schema(self.database, reserved_ids)
        replaces = self.final_name if plan.options.replace_empty else ""
        await self.client.raw.publish_database(self.database, replaces=replaces)

    async def is_published(self) -> bool:
        """Return whether clients can see the records."""
        current = await self.client.raw.get_definition(self.final_name)
        return current.id == self._database_id and current.state == DATABASE_STATE_ONLINE

    async def drop(self) -> None:
        """Drop the unfinished database, which no client has seen.

        Compare the id, not only the name: another import with --discard-unfinished may have dropped this database. The
        database that has the name now then belongs to that import, and may be published.
        """
        if self._database_id is None:
            return
        if any(database.id == self._database_id for database in await self.client.raw.list_databases(all=True)):
            await self.client.drop_database(self.database)


@dataclass
class StagedMerge:
    """New record clusters in an existing database."""

    client: AsyncClient
    database: str
    merge: DatabaseMerge
    clusters: MergeClusters
    # Empty until the database has answered.
    _ids_by_name: dict[str, int] = field(default_factory=dict)

    async def create(self) -> ImportPlan:
        """Create the hidden record clusters. Return the plan with the ids that the database assigned."""
        try:
            definition = await self.client.raw.alter_schema(self.database, self.clusters.build_changes())
        except QuiesceError:
            # Perhaps only the answer was lost.
            definition = await self.client.raw.get_definition(self.database)
            if len(self.clusters.find_hidden_ids(definition)) < len(self.clusters.definitions):
                raise
        self._ids_by_name = self.clusters.find_hidden_ids(definition)
        return self.merge.build_plan(self.clusters, self._ids_by_name)

    async def publish(self, plan: ImportPlan, reserved_ids: list[SchemaChange]) -> None:
        """Publish all changes at once.

        Raises:
            DuplicateKey: a key was written to the database in the meantime. Nothing has changed.
            InvalidSchemaChange: the records are too many for an existing index. Nothing has changed.
            FailedAfterChange: the records are published, but a large new index could not be built.
        """
        changes = [*self.merge.build_publish_changes(self.clusters, plan), *reserved_ids]
        await self.client.raw.alter_schema(self.database, changes, timeout_s=PUBLISH_TIMEOUT_S)

    async def is_published(self) -> bool:
        """Return whether clients can see the records."""
        definition = await self.client.raw.get_definition(self.database)
        if self.clusters.find_hidden_ids(definition):
            return False
        existing_ids = {cluster.id for cluster in definition.clusters}
        return all(self._ids_by_name[name] in existing_ids for name in self.clusters.published_names)

    async def drop(self) -> None:
        """Drop the record clusters that this merge created. Another id shows that a later merge has taken a name."""
        hidden_ids = self.clusters.find_hidden_ids(await self.client.raw.get_definition(self.database))
        own_ids = self._ids_by_name or hidden_ids
        if names := [name for name, cluster_id in hidden_ids.items() if own_ids[name] == cluster_id]:
            await self.client.raw.alter_schema(self.database, [SchemaChange(discard_cluster=name) for name in names])
