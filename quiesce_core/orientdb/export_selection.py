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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from quiesce import reasons
from quiesce.errors import UnknownClass
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.unicode import to_lower_case
from quiesce.v1.database_pb2 import (
    ClassDefinition,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    RecordCluster,
)
from quiesce_core.orientdb.json_text import quote_json_string
from quiesce_core.orientdb.options import EngineVersion, ExportOptions

# Classes of users, roles and rights. Without their records, no user can log in after OrientDB's import.
SECURITY_CLASSES: Final = frozenset({"oidentity", "orole", "osecuritypolicy", "ouser"})


@dataclass(frozen=True, slots=True)
class ExportSelection:
    """The parts of a database that an export contains."""

    classes: tuple[ClassDefinition, ...]
    # Ids of the record clusters that the file defines, with or without records.
    clusters: frozenset[int]
    # Ids of the record clusters whose records are exported.
    record_clusters: frozenset[int]
    indexes: tuple[IndexDefinition, ...]


def select_for_export(database: Database, options: ExportOptions) -> ExportSelection:
    """Return the parts of a database that the options select.

    Raises:
        UnknownClass, UnknownRecordCluster: an option names a class or record cluster that does not exist.
    """
    classes = {to_lower_case(definition.name): definition for definition in database.classes}
    owners = {
        cluster: to_lower_case(definition.name) for definition in database.classes for cluster in definition.cluster_ids
    }
    _check_filter_names(database, options, classes)
    if options.security is False:
        classes = _remove_security_classes(classes)
    classes_with_records = {name for name in classes if _is_class_selected(name, options)}
    security_classes = frozenset() if options.security is False else SECURITY_CLASSES
    record_clusters = set()
    for record_cluster in database.clusters:
        owner = owners.get(record_cluster.id)
        if (
            owner in security_classes
            or to_lower_case(record_cluster.name) in ENGINE_CLUSTERS
            or (
                _is_cluster_selected(to_lower_case(record_cluster.name), options)
                and (owner in classes_with_records or (owner is None and options.include_classes is None))
            )
        ):
            record_clusters.add(record_cluster.id)
    selected_classes = _collect_class_dependencies(classes_with_records | (security_classes & classes.keys()), classes)
    definitions = tuple(
        definition for definition in database.classes if to_lower_case(definition.name) in selected_classes
    )
    owned_clusters = {cluster for definition in definitions for cluster in definition.cluster_ids}
    # Always keep the record clusters of the security classes. Every OrientDB database has them: a filler with the same
    # id and another name would conflict with them.
    owned_clusters |= {cluster for cluster, owner in owners.items() if owner in SECURITY_CLASSES}
    return ExportSelection(
        classes=definitions,
        clusters=frozenset(record_clusters | owned_clusters),
        record_clusters=frozenset(record_clusters),
        indexes=tuple(
            index
            for index in database.indexes
            if not index.HasField("build")
            and (not index.class_name or to_lower_case(index.class_name) in selected_classes)
        ),
    )


def _check_filter_names(database: Database, options: ExportOptions, classes: Mapping[str, ClassDefinition]) -> None:
    for name in sorted((options.include_classes or frozenset()) | options.exclude_classes):
        if name not in classes:
            raise UnknownClass(class_name=name, database=database.name)
    cluster_names = {to_lower_case(cluster.name) for cluster in database.clusters}
    for name in sorted((options.include_clusters or frozenset()) | options.exclude_clusters):
        if name not in cluster_names:
            raise reasons.unknown_record_cluster(cluster=name, database=database.name)


def _is_class_selected(name: str, options: ExportOptions) -> bool:
    included = options.include_classes is None or name in options.include_classes
    return included and name not in options.exclude_classes


def _is_cluster_selected(name: str, options: ExportOptions) -> bool:
    included = options.include_clusters is None or name in options.include_clusters
    return included and name not in options.exclude_clusters


def _remove_security_classes(classes: Mapping[str, ClassDefinition]) -> dict[str, ClassDefinition]:
    """Leave out the classes of users and roles, unless another class needs them."""
    needed_classes = _collect_class_dependencies(classes.keys() - SECURITY_CLASSES, classes)
    return {name: definition for name, definition in classes.items() if name in needed_classes}


def _collect_class_dependencies(names: Iterable[str], classes: Mapping[str, ClassDefinition]) -> set[str]:
    """Return the classes and all classes that they extend or link to, directly or indirectly."""
    dependencies: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        definition = classes.get(name)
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


def has_role_class(database: Database) -> bool:
    """Whether the database has the class of roles."""
    return any(to_lower_case(definition.name) == "orole" for definition in database.classes)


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
