"""Selects the parts of a database that go into an export, keeping the file self-contained.

OrientDB exports only what matches the filters. It omits the superclasses and record clusters of an included class, as
well as the users, and its own importer then rejects the file. Quiesce therefore also includes the classes that an
included class extends or links to (without their records), and the record clusters of every class. A class or record
cluster is called "filled" here if its records are exported, not just its definition.

If the database has no roles, the export can add an `admin` role, and an `admin` user if a password is specified.
Without them, OrientDB's importer fails on a missing class when run with `-preserveRids=true`, and otherwise creates a
database that no user can log in to.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from quiesce.errors import SecurityClassClosed, UnknownRecordCluster
from quiesce.records.schema import Schema
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    RecordCluster,
)
from quiesce_core.orientdb.options import EngineVersion, ExportOptions, build_class_filter, is_cluster_selected
from quiesce_core.records.lossless_json import quote_json_string
from quiesce_core.schema.security import SECURITY_BASE_CLASSES, find_security_classes, list_withheld_classes

# The classes for users, roles and rights. Without their records, no user can log in after an import into OrientDB.
SECURITY_CLASSES: Final = SECURITY_BASE_CLASSES | {"oidentity"}


@dataclass(frozen=True, slots=True)
class ExportSelection:
    """The parts of a database that an export contains."""

    # The classes, record clusters and indexes that the file defines.
    schema: Schema
    # The ids of the record clusters whose records are exported.
    filled_clusters: frozenset[int]


def find_withheld_classes(schema: Schema, options: ExportOptions) -> list[str]:
    """Return the security classes whose records an export must omit, because its user may not read them.

    Raises:
        SecurityClassClosed: the options ask for these records.
    """
    withheld = list_withheld_classes(schema) if options.records and options.security is not False else []
    if withheld:
        if options.security:
            raise SecurityClassClosed(class_name=withheld[0], database=schema.name)
        security = find_security_classes(schema)
        for name in sorted(options.include_classes or ()):
            security.check_class(name)
        named_clusters = map(schema.get_cluster, sorted(options.include_clusters or ()))
        security.check_clusters(cluster.id for cluster in named_clusters)
    return withheld


def select_for_export(schema: Schema, options: ExportOptions) -> ExportSelection:
    """Apply the export filters. Return the schema to write, and the record clusters whose records are exported.

    The schema can be larger than the selection, because it must be self-contained. For example, exporting only
    `Dog` also defines its superclass `Animal` and that class's record clusters, but without their records.

    Raises:
        UnknownClass, UnknownRecordCluster: an option refers to a class or record cluster that does not exist.
    """
    _check_filter_names(schema, options)
    database = schema.definition
    classes_with_records = _select_classes_with_records(schema, options)
    clusters_with_records = frozenset(
        cluster.id for cluster in database.clusters if _exports_records(cluster, schema, classes_with_records, options)
    )
    if options.security is False:
        # A record cluster can also be closed by its name, without having a class.
        clusters_with_records = clusters_with_records.difference(find_security_classes(schema).clusters)

    class_names = _collect_class_dependencies(classes_with_records, schema)
    # Always keep the record clusters of the security classes. They exist in every OrientDB database, so a filler
    # (a placeholder record cluster) with the same id and a different name would conflict with them.
    owner_names = class_names | (SECURITY_CLASSES & schema.classes.keys())
    cluster_ids = clusters_with_records.union(*(schema.classes[name].cluster_ids for name in owner_names))

    # Skip indexes that are still being built.
    indexes = (index for index in database.indexes if not index.HasField("build"))
    selected = Database(
        classes=[definition for name, definition in schema.classes.items() if name in class_names],
        clusters=[cluster for cluster in database.clusters if cluster.id in cluster_ids],
        indexes=[index for index in indexes if not index.class_name or to_lower_case(index.class_name) in class_names],
    )
    return ExportSelection(Schema(selected), clusters_with_records)


def _select_classes_with_records(schema: Schema, options: ExportOptions) -> set[str]:
    """Return the lower-case names of the classes whose records are exported."""
    class_filter = build_class_filter(options)
    names = class_filter.select_classes(schema)
    if options.security is False:
        # If another class extends or links to one of these, the file gets only its definition.
        return names - SECURITY_CLASSES - find_security_classes(schema).classes.keys()
    # A user who excludes a security class does so to keep the password hashes out of the file.
    security_names = (schema.classes.keys() & SECURITY_CLASSES) - class_filter.list_excluded_classes(schema)
    return names | security_names


def _exports_records(cluster: RecordCluster, schema: Schema, filled_classes: set[str], options: ExportOptions) -> bool:
    """Return whether the export includes the records of a record cluster."""
    owner = to_lower_case(schema.owners[cluster.id].name) if cluster.id in schema.owners else None
    # The filters for record clusters never exclude records that OrientDB's importer needs.
    if to_lower_case(cluster.name) in ENGINE_CLUSTERS:
        return True
    if owner in SECURITY_CLASSES and options.security is not False:
        return owner in filled_classes
    return is_cluster_selected(cluster.id, schema, filled_classes, options)


def _check_filter_names(schema: Schema, options: ExportOptions) -> None:
    build_class_filter(options).check_names(schema)
    cluster_names = {to_lower_case(cluster.name) for cluster in schema.definition.clusters}
    for name in sorted((options.include_clusters or frozenset()) | options.exclude_clusters):
        if name not in cluster_names:
            raise UnknownRecordCluster(cluster=name, database=schema.name)


def _collect_class_dependencies(names: Iterable[str], schema: Schema) -> set[str]:
    """Return the classes and all classes that they extend or link to, directly or indirectly."""
    dependencies: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        definition = schema.classes.get(name)
        if definition is None or name in dependencies:
            continue
        dependencies.add(name)
        pending += [to_lower_case(super_class) for super_class in definition.super_classes]
        pending += [to_lower_case(prop.linked_class) for prop in definition.properties if prop.linked_class]
    return dependencies


ADMIN_USER: Final = "admin"
# The parameters of OrientDB's password hashes: OSecurityManager.createHashWithSalt.
_ITERATIONS: Final = 65_536
_HASH_BYTES: Final = 24
_RESOURCES: Final = (
    "*", "database", "database.bypassRestricted", "database.class", "database.cluster", "database.command",
    "database.command.gremlin", "database.function", "database.schema", "database.systemclusters",
)  # fmt: skip
_RIGHTS: Final = ("create", "read", "beforeUpdate", "afterUpdate", "delete", "execute")


class AddedRecord(NamedTuple):
    """A role, user or security policy that is written to the export, but does not exist in the database."""

    cluster: int
    position: int
    body: bytes


@dataclass(frozen=True, slots=True)
class SecuredDatabase:
    """A database definition extended with the security classes, and the records to export for those classes."""

    database: Database
    records: tuple[AddedRecord, ...]


def add_admin_security(database: Database, engine: EngineVersion, password: str | None) -> SecuredDatabase:
    """Return a copy of a database definition with OrientDB's security classes, and the records for an administrator.

    Each concrete class gets a new record cluster and a unique index on `name`. The records are an `admin` role, a
    security policy if the target `engine` supports policies, and an `admin` user if `password` is not None.
    """
    secured = Database()
    secured.CopyFrom(database)
    has_policies = not engine.fixed_clusters
    class_names = ["OSecurityPolicy", "ORole", "OUser"] if has_policies else ["ORole", "OUser"]

    first_cluster_id = max((cluster.id for cluster in database.clusters), default=-1) + 1
    cluster_ids = {name: first_cluster_id + offset for offset, name in enumerate(class_names)}
    record_counts = {"OSecurityPolicy": 1, "ORole": 1, "OUser": 0 if password is None else 1}
    secured.clusters.extend(
        RecordCluster(id=cluster_ids[name], name=to_lower_case(name), records=record_counts[name])
        for name in class_names
    )

    secured.classes.append(ClassDefinition(name="OIdentity", abstract=True))
    if has_policies:
        properties = [_build_name_property(), PropertyDefinition(name="active", type="BOOLEAN")]
        properties += [PropertyDefinition(name=right, type="STRING") for right in _RIGHTS]
        secured.classes.append(_build_class_definition("OSecurityPolicy", cluster_ids, properties))
    role_properties = [
        _build_name_property(),
        PropertyDefinition(name="mode", type="BYTE"),
        PropertyDefinition(name="inheritedRole", type="LINK", linked_class="ORole"),
        PropertyDefinition(name="rules", type="EMBEDDEDMAP", linked_type="BYTE"),
    ]
    if has_policies:
        role_properties.append(PropertyDefinition(name="policies", type="LINKMAP", linked_class="OSecurityPolicy"))
    user_properties = [
        _build_name_property(),
        PropertyDefinition(name="password", type="STRING", mandatory=True, not_null=True),
        PropertyDefinition(name="roles", type="LINKSET", linked_class="ORole"),
        PropertyDefinition(name="status", type="STRING", mandatory=True, not_null=True),
    ]
    secured.classes.append(_build_class_definition("ORole", cluster_ids, role_properties, "OIdentity"))
    secured.classes.append(_build_class_definition("OUser", cluster_ids, user_properties, "OIdentity"))
    secured.indexes.extend(_build_name_index(name) for name in class_names)
    return SecuredDatabase(secured, tuple(_build_security_records(database, cluster_ids, password)))


def _build_security_records(database: Database, cluster_ids: dict[str, int], password: str | None) -> list[AddedRecord]:
    """Return the administrator's policy, role and user, each at position 0 of its class's record cluster."""
    # 31 is OrientDB's bit mask for all rights.
    rules = ",".join(f'"{resource}":31' for resource in _RESOURCES)
    role = '"@class":"ORole","name":"admin","mode":1,"inheritedRole":null,"rules":{' + rules + "}"
    records = []
    if "OSecurityPolicy" in cluster_ids:
        rights = ",".join(f'"{right}":"true"' for right in _RIGHTS)
        records.append((cluster_ids["OSecurityPolicy"], '"@class":"OSecurityPolicy","name":"default_31",' + rights))
        role += f',"policies":{{"*":"#{cluster_ids["OSecurityPolicy"]}:0"}}'
    records.append((cluster_ids["ORole"], role))
    if password is not None:
        password_hash = quote_json_string(_hash_password(password, database))
        user = f'"@class":"OUser","name":"{ADMIN_USER}","password":{password_hash},"status":"ACTIVE"'
        records.append((cluster_ids["OUser"], f'{user},"roles":["#{cluster_ids["ORole"]}:0"],"@fieldTypes":"roles=n"'))
    return [AddedRecord(cluster, position=0, body=b"{" + fields.encode("ascii") + b"}") for cluster, fields in records]


def _hash_password(password: str, database: Database) -> str:
    # The salt is derived from the database rather than random, because exports must be reproducible. It must not be
    # derived from the password, because it would then leak the password.
    salt = hashlib.sha256(f"quiesce {database.id} {database.name}".encode()).digest()[:_HASH_BYTES]
    digest = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, _ITERATIONS, _HASH_BYTES)
    return f"{{PBKDF2WithHmacSHA256}}{digest.hex().upper()}:{salt.hex().upper()}:{_ITERATIONS}"


def _build_name_property() -> PropertyDefinition:
    return PropertyDefinition(name="name", type="STRING", mandatory=True, not_null=True, collate="ci")


def _build_class_definition(
    name: str, cluster_ids: dict[str, int], properties: list[PropertyDefinition], *super_classes: str
) -> ClassDefinition:
    return ClassDefinition(
        name=name,
        super_classes=super_classes,
        cluster_ids=[cluster_ids[name]],
        default_cluster_id=cluster_ids[name],
        properties=sorted(properties, key=lambda prop: prop.name),
    )


def _build_name_index(class_name: str) -> IndexDefinition:
    field = IndexField(name="name", key_type="STRING", collate="ci", by=IndexField.BY_VALUE)
    return IndexDefinition(
        name=f"{class_name}.name", type="UNIQUE", algorithm="CELL_BTREE", class_name=class_name, fields=[field]
    )
