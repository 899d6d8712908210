"""Only administrators may read or change OrientDB's security classes, in the present and in the past."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quiesce import Client
from quiesce.client import Database
from quiesce.errors import (
    DuplicateKey,
    IndexNotBuilt,
    MergeConflict,
    QuiesceError,
    RestrictedRecords,
    SecurityClassClosed,
)
from quiesce.records import RID
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_DEVELOPER
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.records_pb2 import IndexRange, Operation, ReadRangesRequest
from quiesce_cli.parquet.destination import ExportDestination
from quiesce_cli.parquet.exporter import export_parquet
from quiesce_core.orientdb import ExportOptions, ImportOptions, export_database, import_database
from quiesce_core.schema.class_filter import ClassFilter, ExactNames
from quiesce_node.api.visible_changes import select_visible_changes
from quiesce_node.levels import LEVEL
from tests.support.cluster import InProcessCluster
from tests.support.core.security_classes import HASH, TEMPLATE, list_extra_statements
from tests.support.nodes import entries
from tests.support.nodes.changes import read_changes, set_change_log

SECRET = "the-secret"
ADMIN = RID(6, 0)
STAFF = RID(16, 0)
NOTE = RID(17, 0)
WITHHELD = ["ORole", "OSecurityPolicy", "OUser", "Staff"]


def import_file(cluster: InProcessCluster, path: Path, name: str, **options: Any) -> Any:
    return cluster.run_with_client(lambda client: import_database(client, path, name, ImportOptions(**options)))


def export_text(cluster: InProcessCluster, directory: Path, **options: Any) -> tuple[str, Any]:
    path = directory / "shop.json"
    report = cluster.run_with_client(
        lambda client: export_database(
            client.raw, "shop", path, options=ExportOptions(**options), gzip=False, overwrite=True
        )
    )
    return path.read_text(), report


def raise_level(cluster: InProcessCluster) -> None:
    cluster.apply(entries.command(raise_level=ClusterLevel(level=LEVEL, version="test")))


@pytest.fixture
def cluster() -> InProcessCluster:
    """The database `shop` was imported and changed below level 6, as by 0.7.0. The caller is a developer."""
    cluster = InProcessCluster()
    cluster.apply(set_change_log())
    import_file(cluster, TEMPLATE, "shop")
    with cluster.client() as client:
        for statement in list_extra_statements("open", SECRET):
            client.database("shop").command(statement)
    raise_level(cluster)
    cluster.use_role(ROLE_DEVELOPER)
    return cluster


@pytest.fixture
def client(cluster: InProcessCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


@pytest.fixture
def shop(client: Client) -> Database:
    return client.database("shop")


def test_only_administrators_read_security_classes(cluster: InProcessCluster, client: Client, shop: Database) -> None:
    queries = [
        "SELECT FROM ouser",
        "SELECT FROM ORole",
        "SELECT FROM OSecurityPolicy",
        "SELECT FROM Staff",
        "SELECT FROM OIdentity",
        "SELECT FROM V",
        "SELECT FROM V WHERE tag > 'a'",
        "SELECT FROM cluster:ouser",
        "SELECT FROM OUser WHERE name = 'admin'",
        "SELECT FROM index:OUser.name",
        f"SELECT FROM {ADMIN}",
        "SELECT owner.password FROM Note",
        "SELECT FROM Note WHERE owner.password LIKE 't%'",
        "TRAVERSE owner FROM Note",
    ]
    reads: list[Any] = [lambda query=query: list(shop.query(query)) for query in queries]
    reads += [
        lambda: shop.get([NOTE, STAFF]),
        lambda: shop.get([ADMIN], stale=True),
        lambda: shop.lookup("OUser.name", [["admin"]]),
        lambda: list(shop.scan(cluster=ADMIN.cluster)),
        lambda: list(client.raw.scan_index("shop", "OUser.name")),
    ]
    for read in reads:
        with pytest.raises(SecurityClassClosed, match="only administrators"):
            read()
    cluster.use_role(ROLE_ADMIN)
    for read in reads:
        assert read()


def test_other_classes_stay_usable(cluster: InProcessCluster, client: Client, shop: Database) -> None:
    assert {record.class_name for record in shop.scan()} == {"Person", "Address", "Note"}
    assert [row["owner"] for row in shop.query("SELECT FROM Note WHERE tag > 'a'")] == [STAFF]
    assert shop.lookup("V.tag", [[SECRET]]) == [[]]
    assert SECRET not in str(list(client.raw.scan_index("shop", "V.tag")))
    # The key at which the next page starts must not be that of a closed record either.
    ranges = [IndexRange(begin=b"", end=b"\xff")]
    request = ReadRangesRequest(database="shop", index_name="V.tag", ranges=ranges, descending=True, limit=1)
    with cluster.open_store() as view:
        view.closed_classes = view.get_schema("shop").security
        page = view.read_ranges(request, 1 << 20)
    assert ([entry.id.cluster for entry in page.entries], page.continue_after) == ([NOTE.cluster], b"")

    for statement in (
        f"CREATE VERTEX Note SET owner = {ADMIN}",
        "DELETE VERTEX Note",
        "CREATE CLASS Team EXTENDS OIdentity",
        "INSERT INTO Team SET name = 'a'",
        "CREATE PROPERTY V.color STRING",
        "CREATE INDEX Note.owner NOTUNIQUE",
    ):
        shop.command(statement)


def test_only_administrators_write_security_classes(cluster: InProcessCluster, client: Client) -> None:
    user = entries.body("OUser", name="mallory", password="x", status="ACTIVE")  # noqa: S106

    def create_edge(**ends: Any) -> Operation:
        fields = {"out": str(NOTE)} | ({} if ends else {"in": str(STAFF)})
        return Operation(
            create={"class_name": "E", "kind": entries.DOCUMENT, "body": entries.body("E", **fields), **ends}
        )

    cluster.apply(entries.alter(entries.new_class("Guest", super_classes=["OSecurityPolicy"]), database="shop"))
    operations = [
        entries.create("OUser", name="admin", password="x", status="ACTIVE"),  # noqa: S106
        entries.create("Guest", name="guest"),
        entries.create_in(ADMIN.cluster, user),
        entries.update(*ADMIN.parts, user),
        entries.update(*ADMIN.parts, user, version=99),
        entries.delete(*ADMIN.parts),
        Operation(expect={"record": {"cluster": ADMIN.cluster, "position": 0}}),
        Operation(expect={"free_key": {"index_name": "OUser.name", "key": b'["admin"]'}}),
        Operation(unlink={"cluster": STAFF.cluster, "position": 0}),
        create_edge(),
        create_edge(in_key={"index_name": "OUser.name", "key": b'["eve"]'}),
    ]
    before = cluster.databases
    for operation in operations:
        with pytest.raises(SecurityClassClosed):
            client.raw.write("shop", [operation])
    assert cluster.databases == before
    cluster.use_role(ROLE_ADMIN)
    client.raw.write("shop", [entries.update(*ADMIN.parts, user), create_edge()])


def test_class_without_indexes_is_closed_on_the_fast_path() -> None:
    cluster = InProcessCluster()
    cluster.apply(entries.new_database(), entries.alter(entries.new_class("OUser")))
    raise_level(cluster)
    cluster.use_role(ROLE_DEVELOPER)
    with cluster.client() as client, pytest.raises(SecurityClassClosed):
        client.raw.write("people", [entries.create("OUser", name="mallory")])


def test_schema_changes_cannot_open_or_reveal_records(
    cluster: InProcessCluster, client: Client, shop: Database
) -> None:
    before = cluster.databases
    for statement in (
        "ALTER CLASS Staff SUPERCLASS -OUser",
        "ALTER CLASS Note SUPERCLASS +OUser",
        "ALTER CLASS OIdentity SUPERCLASS +Address",
        "CREATE CLASS Guest EXTENDS OUser",
        "DROP CLASS Staff UNSAFE",
        "CREATE PROPERTY OUser.email STRING",
        "CREATE INDEX by_password ON OUser (password) UNIQUE",
        "DROP INDEX OUser.name",
    ):
        with pytest.raises(SecurityClassClosed):
            shop.command(statement)

    # The error of this index would quote a password, because it is not a number.
    numbers = {"name": "i", "type": "UNIQUE", "class_name": "V", "fields": [{"name": "password", "key_type": "LONG"}]}
    emptied = {"name": "Staff", "super_classes": ["OUser", "V"]}
    requests: list[list[Any]] = [
        [{"create_index": numbers}],
        [{"alter_cluster": {"name": "ouser", "new_name": "open"}}],
        [{"alter_class": {"definition": emptied}}, {"add_cluster": {"class_name": "Note", "cluster": "staff"}}],
    ]
    for changes in requests:
        with pytest.raises(SecurityClassClosed):
            client.raw.alter_schema("shop", [SchemaChange(**change) for change in changes])
    assert cluster.databases == before
    cluster.use_role(ROLE_ADMIN)
    shop.command("ALTER CLASS Staff SUPERCLASS -OUser")
    cluster.use_role(ROLE_DEVELOPER)
    assert shop.get([STAFF])


def test_failed_index_build_does_not_quote_closed_values(cluster: InProcessCluster, client: Client) -> None:
    index = entries.new_index("V", "password", fields=[{"name": "password", "key_type": "LONG"}])
    cluster.apply(entries.alter_in_steps(index, database="shop"))
    schema = cluster.replica.state.store.state.databases["shop"]
    failure = {"reason": "DUPLICATE_KEY", "fields": {"key": SECRET}}
    step = {"database_id": schema.id, "index_id": schema.indexes["V.password"].id, "failure": failure}
    cluster.apply(entries.command(build_index=step))
    with pytest.raises(IndexNotBuilt) as refusal:
        client.database("shop").lookup("V.password", [[1]])
    definitions = [
        client.raw.get_definition("shop"),
        client.raw.list_databases(),
        client.raw.alter_schema("shop", [entries.new_class("Other")]),
        list(client.raw.scan_packed("shop")),
    ]
    assert SECRET not in f"{refusal.value} {definitions}"
    cluster.use_role(ROLE_ADMIN)
    assert SECRET in str(client.raw.get_definition("shop"))


def test_unfinished_imports_of_others_cannot_be_opened(cluster: InProcessCluster, client: Client) -> None:
    hidden = [SchemaChange(create_cluster={"name": name, "importing": True}) for name in ("ouser_1", "guest")]
    cluster.apply(
        entries.alter(*hidden, database="shop"),
        entries.new_database("new", importing=True),
        entries.alter(entries.new_class("OUser"), entries.new_class("Guest", super_classes=["OUser"]), database="new"),
    )
    with pytest.raises(SecurityClassClosed):
        client.raw.alter_schema("shop", [SchemaChange(publish_cluster="guest")])
    with pytest.raises(SecurityClassClosed):
        client.raw.alter_schema("new", [SchemaChange(alter_class={"definition": {"name": "Guest"}})])


@pytest.fixture
def staff_file(cluster: InProcessCluster, tmp_path: Path) -> Path:
    """A file whose only records are in a subclass of OUser. The caller is an administrator."""
    cluster.use_role(ROLE_ADMIN)
    document = json.loads(export_text(cluster, tmp_path)[0])
    document["records"] = [record for record in document["records"] if record.get("@class") == "Staff"]
    path = tmp_path / "staff.json"
    path.write_text(json.dumps(document))
    import_file(cluster, TEMPLATE, "target")
    return path


def test_unfinished_merge_of_a_subclass_cannot_be_published(cluster: InProcessCluster, staff_file: Path) -> None:
    outcomes = []

    def publish_as_developer(proposed: Any) -> None:
        if any(change.publish_cluster for change in proposed.alter_schema.changes) and not proposed.closes_security:
            theft = entries.alter(SchemaChange(publish_cluster="staff"), database="target")
            theft.closes_security = True
            outcomes.append(cluster.log.append(theft)[0].failure.reason)

    cluster.log.before_apply = publish_as_developer
    assert import_file(cluster, staff_file, "target", merge=True).records == 1
    assert outcomes == [SecurityClassClosed.reason]
    assert not any(cluster.importing for cluster in cluster.databases["target"].definition.clusters)


def test_merge_puts_no_user_into_an_open_class(cluster: InProcessCluster, client: Client, staff_file: Path) -> None:
    client.database("target").command("CREATE CLASS Staff")
    with pytest.raises(MergeConflict, match="Staff is a security class in the file"):
        import_file(cluster, staff_file, "target", merge=True)


@pytest.mark.parametrize("field", ["include_classes", "exclude_classes"])
def test_import_without_the_base_class_keeps_its_subclass_closed(
    cluster: InProcessCluster, client: Client, staff_file: Path, field: str
) -> None:
    names = ExactNames({"Staff" if field == "include_classes" else "OUser"})
    assert import_file(cluster, staff_file, "part", **{field: names}).records == 1
    cluster.use_role(ROLE_DEVELOPER)
    with pytest.raises(SecurityClassClosed):
        list(client.database("part").query("SELECT FROM Staff"))


def test_duplicate_key_does_not_name_a_closed_record(cluster: InProcessCluster, shop: Database) -> None:
    cluster.use_role(ROLE_ADMIN)
    shop.command("DROP INDEX V.tag")
    shop.command("CREATE INDEX V.tag UNIQUE")
    cluster.use_role(ROLE_DEVELOPER)
    shop.command("CREATE CLASS Guess")
    shop.command(f"INSERT INTO Guess SET tag = '{SECRET}'")
    for statement in (f"CREATE VERTEX Note SET tag = '{SECRET}'", "ALTER CLASS Guess SUPERCLASS +V"):
        with pytest.raises(DuplicateKey) as refusal:
            shop.command(statement)
        assert str(STAFF) not in f"{refusal.value} {refusal.value.fields}"
    with pytest.raises(DuplicateKey, match=str(NOTE)):
        shop.command("CREATE VERTEX Note SET tag = 'open'")


def test_watch_omits_security_classes_even_after_a_drop(cluster: InProcessCluster, shop: Database) -> None:
    def watch(*, closes_security: bool = True) -> str:
        store = cluster.replica.state.store
        values = [change.SerializeToString() for change in read_changes(store)]
        schema = store.state.databases.get("shop")
        visible = select_visible_changes(values, "shop", schema, granted_ids=None, closes_security=closes_security)
        return str(list(map(Change.FromString, visible)))

    # These changes were written below level 6, so they are recognized by their class.
    assert "open" in watch()
    assert SECRET not in watch()
    cluster.use_role(ROLE_ADMIN)
    shop.command("UPDATE Staff SET password = 'newer'")
    cluster.drop_database("shop")
    assert "newer" not in watch()
    assert "newer" in watch(closes_security=False)


def test_commands_of_old_versions_are_proposed_below_level_6() -> None:
    cluster = InProcessCluster()
    cluster.use_role(ROLE_DEVELOPER)
    proposed: list[Any] = []
    cluster.log.before_apply = proposed.append
    import_file(cluster, TEMPLATE, "shop")
    assert proposed
    assert not any(command.closes_security or command.level for command in proposed)


def test_export_of_other_users_omits_security_classes_and_says_so(cluster: InProcessCluster, tmp_path: Path) -> None:
    text, report = export_text(cluster, tmp_path)
    assert HASH not in text
    assert SECRET not in text
    assert report.records == 4
    # The record counts stay visible, so an exporter that knows nothing of security classes reports the omission too.
    assert report.left_out == {"orole": 3, "osecuritypolicy": 4, "ouser": 3, "staff": 1}
    assert "the records of ORole, OSecurityPolicy, OUser, Staff are omitted" in report.notes[0]
    assert json.loads(text)["info"]["quiesce"]["omittedClasses"] == WITHHELD
    assert import_file(cluster, tmp_path / "shop.json", "copy").records == 4

    for options in ({"security": True}, {"include_classes": {"Staff"}}, {"include_clusters": {"ouser"}}):
        with pytest.raises(SecurityClassClosed):
            export_text(cluster, tmp_path, **options)
    cluster.use_role(ROLE_ADMIN)
    text, report = export_text(cluster, tmp_path)
    assert HASH in text
    assert SECRET in text
    assert "omitted" not in f"{text} {report.notes}"


def test_no_security_also_applies_if_other_classes_extend_or_link(cluster: InProcessCluster, tmp_path: Path) -> None:
    cluster.use_role(ROLE_ADMIN)
    text, report = export_text(cluster, tmp_path, security=False)
    assert HASH not in text
    assert SECRET not in text
    assert report.records == import_file(cluster, tmp_path / "shop.json", "copy").records == 4


@pytest.mark.extended
def test_parquet_contains_security_classes_only_by_name(cluster: InProcessCluster, tmp_path: Path) -> None:
    def export(*included: str) -> tuple[set[str | None], list[str]]:
        async def run() -> Any:
            async with cluster.connect() as client:
                destination = ExportDestination(tmp_path / "parquet", overwrite=True)
                return await export_parquet(client.raw, "shop", destination, classes=ClassFilter(included or None))

        manifest = asyncio.run(run())
        return {dataset.class_name for dataset in manifest.datasets if dataset.records}, manifest.omitted_classes

    with pytest.raises(SecurityClassClosed):
        export("OUser")
    for role in (ROLE_DEVELOPER, ROLE_ADMIN):
        cluster.use_role(role)
        assert export() == ({"Person", "Address", "Note"}, WITHHELD)
        assert export("V") == ({"Note"}, ["Staff"])
    assert export("OUser") == ({"OUser", "Staff"}, [])


def test_developer_imports_users_only_into_a_new_database(cluster: InProcessCluster, client: Client) -> None:
    assert import_file(cluster, TEMPLATE, "own").records == 13
    client.create_database("plain")
    before = cluster.databases["plain"].records
    with pytest.raises(QuiesceError, match="only administrators"):
        import_file(cluster, TEMPLATE, "plain", merge=True)
    assert cluster.databases["plain"].records == before
    excluded = frozenset({"OUser", "ORole", "OSecurityPolicy"})
    assert import_file(cluster, TEMPLATE, "plain", merge=True, exclude_classes=excluded).records == 3
    client.database("own").command("DELETE FROM Person")
    assert import_file(cluster, TEMPLATE, "own", merge=True, exclude_classes=excluded).records == 3


def test_restricted_records_are_refused_until_accepted(tmp_path: Path) -> None:
    document = json.loads(TEMPLATE.read_text())
    [person] = [definition for definition in document["schema"]["classes"] if definition["name"] == "Person"]
    person["super-classes"] = ["ORestricted"]
    path = tmp_path / "restricted.json"
    path.write_text(json.dumps(document))
    cluster = InProcessCluster()
    position = cluster.replica.state.applied
    for dry_run in (False, True):
        with pytest.raises(RestrictedRecords, match=r"2 records .* in Person.*`allow_restricted=True`"):
            import_file(cluster, path, "shop", dry_run=dry_run)
    assert cluster.replica.state.applied == position

    assert import_file(cluster, path, "without", exclude_classes=frozenset({"Person"})).records == 11
    assert import_file(cluster, path, "shop", allow_restricted=True).records == 13
    # Only the database knows that the class is restricted.
    with pytest.raises(RestrictedRecords):
        import_file(cluster, TEMPLATE, "shop", merge=True, include_classes=frozenset({"Person"}))
