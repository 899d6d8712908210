"""The staging area that hides an unfinished import: a new database, or new record clusters in an existing one.

Both kinds have the same methods, so the importer uses the same code to load, publish and roll back either one.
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

# Publishing a merge adds its records to the indexes, and may have to wait for other schema changes.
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
        """Reserve the targets of dangling links, and make the database visible to clients."""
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

        The id is checked first, because another import with --discard-unfinished may have dropped this database and
        reused its name. That import's database, which may already be published, must not be dropped.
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
    # Empty until `create` learns which ids the database assigned.
    _ids_by_name: dict[str, int] = field(default_factory=dict)

    async def create(self) -> ImportPlan:
        """Create the hidden record clusters. Return the plan with the ids that the database assigned."""
        try:
            definition = await self.client.raw.alter_schema(self.database, self.clusters.build_changes())
        except QuiesceError:
            # The request may have been applied, with only the response lost.
            definition = await self.client.raw.get_definition(self.database)
            if len(self.clusters.find_hidden_ids(definition)) < len(self.clusters.definitions):
                raise
        self._ids_by_name = self.clusters.find_hidden_ids(definition)
        return self.merge.build_plan(self.clusters, self._ids_by_name)

    async def publish(self, plan: ImportPlan, reserved_ids: list[SchemaChange]) -> None:
        """Publish the records and all schema changes in a single request.

        Raises:
            DuplicateKey: a client wrote a conflicting key after the check. Nothing was changed.
            InvalidSchemaChange: there are too many records to add to an existing index. Nothing was changed.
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
        """Drop the record clusters that this merge created. Ids are compared, in case a later merge reused a name."""
        hidden_ids = self.clusters.find_hidden_ids(await self.client.raw.get_definition(self.database))
        own_ids = self._ids_by_name or hidden_ids
        if names := [name for name, cluster_id in hidden_ids.items() if own_ids[name] == cluster_id]:
            await self.client.raw.alter_schema(self.database, [SchemaChange(discard_cluster=name) for name in names])
