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

from quiesce.errors import UnknownClass, UnknownRecordCluster
from quiesce.orientdb.json_text import json_string
from quiesce.orientdb.options import EngineVersion, ExportOptions
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import (
    ClassDefinition,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    RecordCluster,
)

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
    classes = {lower_case(one.name): one for one in database.classes}
    owners = {cluster: lower_case(one.name) for one in database.classes for cluster in one.cluster_ids}
    _check_names(database, options, classes)
    if options.security is False:
        classes = _without_security(classes)
    with_records = {name for name in classes if _wants_class(name, options)}
    security = frozenset() if options.security is False else SECURITY_CLASSES
    record_clusters = set()
    for one in database.clusters:
        owner = owners.get(one.id)
        if (
            owner in security
            or lower_case(one.name) in ENGINE_CLUSTERS
            or (
                _wants_cluster(lower_case(one.name), options)
                and (owner in with_records or (owner is None and options.include_classes is None))
            )
        ):
            record_clusters.add(one.id)
    kept = _closure(with_records | (security & classes.keys()), classes)
    definitions = tuple(one for one in database.classes if lower_case(one.name) in kept)
    owned = {cluster for one in definitions for cluster in one.cluster_ids}
    # Always keep the record clusters of the security classes. Every OrientDB database has them: a filler with the same
    # id and another name would conflict with them.
    owned |= {cluster for cluster, owner in owners.items() if owner in SECURITY_CLASSES}
    return ExportSelection(
        classes=definitions,
        clusters=frozenset(record_clusters | owned),
        record_clusters=frozenset(record_clusters),
        indexes=tuple(
            one
            for one in database.indexes
            if not one.HasField("build") and (not one.class_name or lower_case(one.class_name) in kept)
        ),
    )


def _check_names(database: Database, options: ExportOptions, classes: Mapping[str, ClassDefinition]) -> None:
    for name in sorted((options.include_classes or frozenset()) | options.exclude_classes):
        if name not in classes:
            raise UnknownClass(class_name=name, database=database.name)
    known = {lower_case(one.name) for one in database.clusters}
    for name in sorted((options.include_clusters or frozenset()) | options.exclude_clusters):
        if name not in known:
            raise UnknownRecordCluster(cluster=name, database=database.name)


def _wants_class(name: str, options: ExportOptions) -> bool:
    chosen = options.include_classes is None or name in options.include_classes
    return chosen and name not in options.exclude_classes


def _wants_cluster(name: str, options: ExportOptions) -> bool:
    chosen = options.include_clusters is None or name in options.include_clusters
    return chosen and name not in options.exclude_clusters


def _without_security(classes: Mapping[str, ClassDefinition]) -> dict[str, ClassDefinition]:
    """Leave out the classes of users and roles, unless another class needs them."""
    own = _closure(classes.keys() - SECURITY_CLASSES, classes)
    return {name: one for name, one in classes.items() if name in own}


def _closure(names: Iterable[str], classes: Mapping[str, ClassDefinition]) -> set[str]:
    """Return the classes and all classes that they extend or link to, directly or indirectly."""
    found: set[str] = set()
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        one = classes.get(name)
        if one is None or name in found:
            continue
        found.add(name)
        waiting += [lower_case(other) for other in one.super_classes]
        waiting += [lower_case(prop.linked_class) for prop in one.properties if prop.linked_class]
    return found


USER: Final = "admin"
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


def has_security(database: Database) -> bool:
    """Whether the database has the class of roles."""
    return any(lower_case(one.name) == "orole" for one in database.classes)


def with_security(database: Database, engine: EngineVersion, password: str | None) -> SecuredDatabase:
    """Return the database with the role `admin`, and with the user `admin` if a password is given."""
    grown = Database()
    grown.CopyFrom(database)
    policies = not engine.fixed_clusters
    first = max((one.id for one in database.clusters), default=-1) + 1
    names = [*(["OSecurityPolicy"] if policies else []), "ORole", "OUser"]
    ids = {name: first + place for place, name in enumerate(names)}
    counts = {"OSecurityPolicy": 1, "ORole": 1, "OUser": int(password is not None)}
    grown.clusters.extend(RecordCluster(id=ids[name], name=lower_case(name), records=counts[name]) for name in names)
    grown.classes.append(ClassDefinition(name="OIdentity", abstract=True))
    if policies:
        properties = [_name(), PropertyDefinition(name="active", type="BOOLEAN")]
        properties += [PropertyDefinition(name=one, type="STRING") for one in _RIGHTS]
        grown.classes.append(_class("OSecurityPolicy", ids, properties))
    role = [
        _name(),
        PropertyDefinition(name="mode", type="BYTE"),
        PropertyDefinition(name="inheritedRole", type="LINK", linked_class="ORole"),
        PropertyDefinition(name="rules", type="EMBEDDEDMAP", linked_type="BYTE"),
    ]
    if policies:
        role.append(PropertyDefinition(name="policies", type="LINKMAP", linked_class="OSecurityPolicy"))
    user = [
        _name(),
        PropertyDefinition(name="password", type="STRING", mandatory=True, not_null=True),
        PropertyDefinition(name="roles", type="LINKSET", linked_class="ORole"),
        PropertyDefinition(name="status", type="STRING", mandatory=True, not_null=True),
    ]
    grown.classes.append(_class("ORole", ids, role, "OIdentity"))
    grown.classes.append(_class("OUser", ids, user, "OIdentity"))
    grown.indexes.extend(_index(name) for name in names)
    return SecuredDatabase(grown, tuple(_records(database, ids, password)))


def _records(database: Database, ids: dict[str, int], password: str | None) -> list[tuple[int, int, bytes]]:
    rules = ",".join(f'"{one}":31' for one in _RESOURCES)
    role = '"@class":"ORole","name":"admin","mode":1,"inheritedRole":null,"rules":{' + rules + "}"
    found = []
    if "OSecurityPolicy" in ids:
        rights = ",".join(f'"{one}":"true"' for one in _RIGHTS)
        found.append((ids["OSecurityPolicy"], '"@class":"OSecurityPolicy","name":"default_31",' + rights))
        role += f',"policies":{{"*":"#{ids["OSecurityPolicy"]}:0"}}'
    found.append((ids["ORole"], role))
    if password is not None:
        hashed = json_string(_hashed(password, database))
        user = f'"@class":"OUser","name":"{USER}","password":{hashed},"status":"ACTIVE"'
        found.append((ids["OUser"], f'{user},"roles":["#{ids["ORole"]}:0"],"@fieldTypes":"roles=n"'))
    return [(cluster, 0, b"{" + body.encode("ascii") + b"}") for cluster, body in found]


def _hashed(password: str, database: Database) -> str:
    # Not derived from the password, which the salt would reveal. Constant for a database, because equal databases must
    # give equal exports.
    salt = hashlib.sha256(f"quiesce {database.id} {database.name}".encode()).digest()[:_HASH_BYTES]
    found = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, _ITERATIONS, _HASH_BYTES)
    return f"{{PBKDF2WithHmacSHA256}}{found.hex().upper()}:{salt.hex().upper()}:{_ITERATIONS}"


def _name() -> PropertyDefinition:
    return PropertyDefinition(name="name", type="STRING", mandatory=True, not_null=True, collate="ci")


def _class(name: str, ids: dict[str, int], properties: list[PropertyDefinition], *supers: str) -> ClassDefinition:
    return ClassDefinition(
        name=name,
        super_classes=supers,
        cluster_ids=[ids[name]],
        default_cluster_id=ids[name],
        properties=sorted(properties, key=lambda one: one.name),
    )


def _index(class_name: str) -> IndexDefinition:
    field = IndexField(name="name", key_type="STRING", collate="ci", by=IndexField.BY_VALUE)
    return IndexDefinition(
        name=f"{class_name}.name", type="UNIQUE", algorithm="CELL_BTREE", class_name=class_name, fields=[field]
    )
