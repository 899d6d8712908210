"""Select the parts of a database that go into an export, so that the file can be imported without other files.

OrientDB exports only what its filters name. It leaves out the super-classes of an included class, the record clusters
of a class, and the users. Its own importer then refuses the file. Quiesce also includes the classes that an included
class extends or links to, without their records, and the record clusters of every class.

If the database has no roles, the export can add the role `admin`, and the user `admin` if a password is given. Without
them, OrientDB's importer with `-preserveRids=true` fails, because a class is missing. Without that option, it creates a
database that no user can log in to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from quiesce import reasons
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
from quiesce_core.orientdb.options import EngineVersion, ExportOptions, is_class_selected, is_cluster_selected
from quiesce_core.records.lossless_json import quote_json_string

# Classes of users, roles and rights. Without their records, no user can log in after OrientDB's import.
SECURITY_CLASSES: Final = frozenset({"oidentity", "orole", "osecuritypolicy", "ouser"})


@dataclass(frozen=True, slots=True)
class ExportSelection:
    """The parts of a database that an export contains."""

    # The classes, record clusters and indexes that the file defines.
    schema: Schema
    # The ids of the record clusters whose records are exported.
    filled_clusters: frozenset[int]


def select_for_export(schema: Schema, options: ExportOptions) -> ExportSelection:
    """Return the parts of a database that the options select.

    Raises:
        UnknownClass, UnknownRecordCluster: an option names a class or record cluster that does not exist.
    """
    _check_filter_names(schema, options)
    database = schema.definition
    filled_classes = _select_classes_with_records(schema, options)
    filled_clusters = frozenset(
        cluster.id for cluster in database.clusters if _exports_records(cluster, schema, filled_classes, options)
    )
    class_names = _collect_class_dependencies(filled_classes, schema)
    # Always keep the record clusters of the security classes. Every OrientDB database has them: a filler with the same
    # id and another name would conflict with them.
    owner_names = class_names | (SECURITY_CLASSES & schema.classes.keys())
    cluster_ids = filled_clusters.union(*(schema.classes[name].cluster_ids for name in owner_names))
    indexes = (index for index in database.indexes if not index.HasField("build"))
    selected = Database(
        classes=[definition for name, definition in schema.classes.items() if name in class_names],
        clusters=[cluster for cluster in database.clusters if cluster.id in cluster_ids],
        indexes=[index for index in indexes if not index.class_name or to_lower_case(index.class_name) in class_names],
    )
    return ExportSelection(Schema(selected), filled_clusters)


def _select_classes_with_records(schema: Schema, options: ExportOptions) -> set[str]:
    """Return the lower-case names of the classes whose records are exported."""
    names = {name for name in schema.classes if is_class_selected(name, options)}
    if options.security is False:
        # Leave out the classes of users and roles, unless another class needs them.
        return names & _collect_class_dependencies(schema.classes.keys() - SECURITY_CLASSES, schema)
    return names | (SECURITY_CLASSES & schema.classes.keys())


def _exports_records(cluster: RecordCluster, schema: Schema, filled_classes: set[str], options: ExportOptions) -> bool:
    owner = to_lower_case(schema.owners[cluster.id].name) if cluster.id in schema.owners else None
    # No filter applies to the records that OrientDB's import needs.
    if to_lower_case(cluster.name) in ENGINE_CLUSTERS or (owner in SECURITY_CLASSES and options.security is not False):
        return True
    return (owner is None or owner in filled_classes) and is_cluster_selected(cluster.id, schema, options)


def _check_filter_names(schema: Schema, options: ExportOptions) -> None:
    for name in sorted((options.include_classes or frozenset()) | options.exclude_classes):
        schema.get_class(name)
    cluster_names = {to_lower_case(cluster.name) for cluster in schema.definition.clusters}
    for name in sorted((options.include_clusters or frozenset()) | options.exclude_clusters):
        if name not in cluster_names:
            raise reasons.unknown_record_cluster(cluster=name, database=schema.name)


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


@dataclass(frozen=True, slots=True)
class SecuredDatabase:
    """A database with roles and users, and the records to add to it: cluster id, position, body."""

    database: Database
    records: tuple[tuple[int, int, bytes], ...]


def add_admin_security(database: Database, engine: EngineVersion, password: str | None) -> SecuredDatabase:
    """Return the database with the role `admin`, and with the user `admin` if a password is given."""
    secured = Database()
    secured.CopyFrom(database)
    has_policies = not engine.fixed_clusters
    first_cluster_id = max((cluster.id for cluster in database.clusters), default=-1) + 1
    names = [*(["OSecurityPolicy"] if has_policies else []), "ORole", "OUser"]
    ids = {name: first_cluster_id + offset for offset, name in enumerate(names)}
    counts = {"OSecurityPolicy": 1, "ORole": 1, "OUser": int(password is not None)}
    secured.clusters.extend(
        RecordCluster(id=ids[name], name=to_lower_case(name), records=counts[name]) for name in names
    )
    secured.classes.append(ClassDefinition(name="OIdentity", abstract=True))
    if has_policies:
        properties = [_build_name_property(), PropertyDefinition(name="active", type="BOOLEAN")]
        properties += [PropertyDefinition(name=right, type="STRING") for right in _RIGHTS]
        secured.classes.append(_build_class_definition("OSecurityPolicy", ids, properties))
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
    secured.classes.append(_build_class_definition("ORole", ids, role_properties, "OIdentity"))
    secured.classes.append(_build_class_definition("OUser", ids, user_properties, "OIdentity"))
    secured.indexes.extend(_build_name_index(name) for name in names)
    return SecuredDatabase(secured, tuple(_build_security_records(database, ids, password)))


def _build_security_records(
    database: Database, cluster_ids: dict[str, int], password: str | None
) -> list[tuple[int, int, bytes]]:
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
    return [(cluster, 0, b"{" + body.encode("ascii") + b"}") for cluster, body in records]


def _hash_password(password: str, database: Database) -> str:
    # Not derived from the password, which the salt would reveal. Constant for a database, because equal databases must
    # give equal exports.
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
