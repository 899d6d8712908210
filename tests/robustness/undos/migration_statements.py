"""Draws the SQL of a migration, and of the application that works beside it. The cluster may reject any of it."""

from collections.abc import Collection, Sequence
from random import Random
from typing import Any, NamedTuple

from quiesce.records import RID
from tests.robustness.undos.migration_model import MigrationModel
from tests.robustness.undos.migration_state import Cells, group_records, list_lineage

SCHEMA = (
    "CREATE CLASS Item",
    "CREATE CLASS Book EXTENDS Item",
    "CREATE CLASS Memo",
    "CREATE CLASS Person EXTENDS V",
    "CREATE CLASS City EXTENDS V",
    "CREATE CLASS Knows EXTENDS E",
    "CREATE CLASS Visited EXTENDS E",
    "CREATE PROPERTY Item.code INTEGER (MANDATORY)",
    "CREATE PROPERTY Item.n INTEGER (MIN 1)",
    "CREATE PROPERTY Item.credit INTEGER (DEFAULT 10, MANDATORY, MIN 0)",
    "CREATE PROPERTY Memo.code INTEGER",
    "CREATE PROPERTY Memo.text STRING (READONLY)",
    "CREATE PROPERTY Memo.title STRING (MANDATORY)",
    "CREATE PROPERTY Person.code INTEGER",
    "CREATE PROPERTY Person.n INTEGER",
    "CREATE INDEX Item.code UNIQUE",
    "CREATE INDEX Memo.code UNIQUE",
    "CREATE INDEX Person.code UNIQUE",
    "CREATE INDEX Person.n DICTIONARY",
)
# The methods of `WriteDrawer`. A kind that is listed twice is drawn twice as often.
WRITES = (
    *("insert", "insert", "insert", "upsert", "upsert", "connect", "transaction"),
    *("update", "update", "withdraw", "remove_field", "replace_content", "repeat_value", "delete", "delete_matching"),
    *("visit", "visit", "visit", "visit_matching"),
)
# Most updates of migrated fields are conflicts, which would hide what new records do to the old schema.
MOSTLY_INSERTS = (*WRITES, *("insert",) * 60)
# The methods of `ScriptDrawer`.
SCHEMA_SCRIPTS = ("create_class", "create_property", "alter_property", "drop_property", "create_index", "drop_index")
# The migrations that are the hardest to undo beside an application.
RISKY_SCRIPTS = (
    *("copy_class", "widen_type", "replace_index", "drop_indexed_class", "loosen_index", "rebuild_index"),
    *("change_type", "rename_property", "lock_all", "declare_price", "lift_constraint"),
)
MIGRATION_SCRIPTS = (
    *SCHEMA_SCRIPTS,
    *RISKY_SCRIPTS,
    *("create_class", "drop_class", "drop_class", "replace_class", "alter_class", "change_clusters"),
    *("rewrite", "rewrite", "rewrite", "empty_class"),
    *("write",) * 8,
)

_KINDS = ("document", "vertex", "edge")
# A class changes its kind only if it is replaced, because an undo refuses to turn existing documents into edges.
_USUAL_KINDS = {
    **dict.fromkeys(("Item", "Book", "Memo", "Draft", "Base"), "document"),
    **dict.fromkeys(("Person", "City", "Team"), "vertex"),
    **dict.fromkeys(("Knows", "Visited", "Joined"), "edge"),
}
_INDEXED_CLASSES = ("Item", "Memo", "Person")
_VALUES: dict[str, Sequence[Any]] = {
    "n": (0, 1, 2, 3, 7),
    "text": ("a", "abc", ""),
    "title": ("t", "u"),
    "heading": ("h", "i"),
    "credit": (-3, 0, 5, 20),
    "price": (5, 19.99),
    "locked": (True, False),
}
# How likely a new record is to get a field that is not mandatory.
_FIELD_CHANCES = {"code": 0.95, "n": 0.9, "text": 0.9, "credit": 0.3, "price": 0.3, "locked": 0.3}


class Write(NamedTuple):
    """A statement or a transaction that changes records."""

    sql: str
    # The fields that it sets or removes.
    assigned: Collection[str] = ()
    # The record that it updates, if it names one.
    target: RID | None = None
    # The class in which it looks for a `code`, if it is an UPSERT.
    upserted_class: str = ""


def _find_kind(cells: Cells, class_name: str) -> str:
    lineage = list_lineage(cells, class_name)
    return "vertex" if "V" in lineage else "edge" if "E" in lineage else "document"


def _format_value(value: Any) -> str:
    return f"'{value}'" if isinstance(value, str) else "null" if value is None else str(value).lower()


def _format_assignments(fields: dict[str, Any]) -> str:
    return ", ".join(f"{name} = {_format_value(value)}" for name, value in fields.items())


class _Drawer:
    """Draws for the model's current state. A method raises IndexError if that state lacks what it needs.

    If any of the classes in `focus` fit, it chooses among them and their subclasses.
    """

    def __init__(self, model: MigrationModel, random: Random, unique_value: int, focus: Collection[str] = ()) -> None:
        self._model = model
        self._cells = cells = model.current.cells
        self._random = random
        self._choose = random.choice
        self._unique_value = unique_value
        self._focus = set(focus)
        self._records = group_records(cells)
        self._kinds = {name: _find_kind(cells, name) for name in _USUAL_KINDS if ("class", name) in cells}

    def _list_classes(self, kinds: Collection[str]) -> list[str]:
        names = [name for name, kind in self._kinds.items() if kind in (kinds or _KINDS)]
        return [name for name in names if self._focus.intersection(list_lineage(self._cells, name))] or names

    def _choose_class(self, *kinds: str) -> str:
        return self._choose(self._list_classes(kinds))

    def _choose_record(self, *kinds: str) -> RID:
        names = self._list_classes(kinds)
        return self._choose(sorted(rid for rid, fields in self._records.items() if fields.get("@class") in names))

    def _draw_value(self, name: str, class_name: str) -> Any:
        if name != "code":
            return self._choose(_VALUES[name])
        if self._random.random() < 0.6:
            return self._unique_value
        # A key that a record of the class has now, or gets back from the undo.
        records = self._choose([self._records, group_records(self._model.expected)])
        codes = [fields.get("code") for _, fields in sorted(records.items()) if fields.get("@class") == class_name]
        return self._choose([*codes, self._choose([0, 1, "x"])])

    def _draw_fields(self, class_name: str) -> dict[str, Any]:
        chances = dict(_FIELD_CHANCES)
        for owner in list_lineage(self._cells, class_name):
            for name in ("title", "heading"):
                if ("property", owner, name) in self._cells:
                    chances[name] = 0.9
        names = [name for name, chance in chances.items() if self._random.random() < chance]
        return {name: self._draw_value(name, class_name) for name in names or ["n"]}

    def _format_insert(self, class_name: str, kind: str, fields: dict[str, Any]) -> str:
        if kind == "edge":
            ends = f"FROM {self._choose_record('vertex')} TO {self._choose_record('vertex')}"
            return f"CREATE EDGE {class_name} {ends} SET {_format_assignments(fields)}"
        verb = "CREATE VERTEX" if kind == "vertex" else "INSERT INTO"
        return f"{verb} {class_name} SET {_format_assignments(fields)}"

    def _format_delete(self, class_name: str, subject: object) -> str:
        keyword = {"vertex": "VERTEX", "edge": "EDGE"}.get(self._kinds[class_name], "FROM")
        return f"DELETE {keyword} {subject}"


class WriteDrawer(_Drawer):
    def format_first_record(self, class_name: str) -> str:
        """Return an insert that SCHEMA accepts. Keys are consecutive, so `code + 1` takes the key of another record."""
        fields = {
            name: value
            for name, value in self._draw_fields(class_name).items()
            if value != -3 and (name, value) != ("n", 0)
        }
        fields |= {"code": self._unique_value} | ({"title": "t"} if class_name == "Memo" else {})
        return self._format_insert(class_name, self._kinds[class_name], fields)

    def _insert_into(self, class_name: str) -> Write:
        fields = self._draw_fields(class_name)
        return Write(self._format_insert(class_name, self._kinds[class_name], fields), list(fields))

    def insert(self) -> Write:
        return self._insert_into(self._choose_class("document", "vertex"))

    def connect(self) -> Write:
        return self._insert_into(self._choose_class("edge"))

    def upsert(self) -> Write:
        class_name = self._choose_class("document", "vertex")
        fields = self._draw_fields(class_name) | {"seen": self._unique_value}
        code = _format_value(fields.pop("code", self._unique_value))
        sql = f"UPDATE {class_name} SET {_format_assignments(fields)} UPSERT WHERE code = {code}"
        return Write(sql, ["code", *fields], upserted_class=class_name)

    def transaction(self) -> Write:
        insert = self.insert()
        visit = self.visit()
        return Write(f"BEGIN; {insert.sql}; {visit.sql}; COMMIT", [*insert.assigned, *visit.assigned])

    def set_field(self, rid: RID, name: str, value: Any) -> Write:
        return Write(f"UPDATE {rid} SET {name} = {_format_value(value)}", [name], rid)

    def update(self) -> Write:
        rid = self._choose_record()
        name = self._choose(["code", "code", "n", "text", "credit", "price", "locked"])
        return self.set_field(rid, name, self._draw_value(name, self._records[rid]["@class"]))

    def visit(self) -> Write:
        """Set a field that no schema declares."""
        return self.set_field(self._choose_record(), "seen", self._unique_value)

    def visit_matching(self) -> Write:
        condition = f"n >= {self._choose(_VALUES['n'])}"
        return Write(f"UPDATE {self._choose_class()} SET seen = {self._unique_value} WHERE {condition}", ["seen"])

    def repeat_value(self) -> Write:
        """Assign the value that a field already has, if possible one that the migration has set."""
        cells = sorted(cell for cell in self._cells if cell[0] == "field" and cell[2] in ("code", *_VALUES))
        _, rid, name = self._choose([cell for cell in cells if self._model.is_pending(cell)] or cells)
        return self.set_field(rid, name, self._records[rid][name])

    def withdraw(self) -> Write:
        rid = self._choose_record()
        return Write(f"UPDATE {rid} SET credit = credit - {self._choose([1, 13])}", ["credit"], rid)

    def remove_field(self) -> Write:
        rid = self._choose_record()
        name = self._choose(["code", "n", "text", "credit", "title"])
        return Write(f"UPDATE {rid} REMOVE {name}", [name], rid)

    def replace_content(self) -> Write:
        rid = self._choose_record()
        fields = self._draw_fields(self._records[rid]["@class"]) | {"seen": self._unique_value}
        content = ", ".join(f"'{name}': {_format_value(value)}" for name, value in fields.items())
        return Write(f"UPDATE {rid} CONTENT {{{content}}}", ["code", "seen", *_VALUES], rid)

    def delete(self, rid: RID | None = None) -> Write:
        rid = rid or self._choose_record()
        return Write(self._format_delete(self._records[rid]["@class"], rid))

    def delete_matching(self) -> Write:
        class_name = self._choose_class()
        return Write(self._format_delete(class_name, f"{class_name} WHERE n = {self._choose(_VALUES['n'])}"))


class ScriptDrawer(_Drawer):
    def _choose_property(self) -> str:
        return self._choose(sorted(f"{cell[1]}.{cell[2]}" for cell in self._cells if cell[0] == "property"))

    def _draw_unsafe(self) -> str:
        return self._choose(["", " UNSAFE"])

    def write(self) -> list[str]:
        return [getattr(WriteDrawer(self._model, self._random, self._unique_value), self._choose(WRITES))().sql]

    def empty_class(self) -> list[str]:
        name = self._choose_class()
        return [self._format_delete(name, name)]

    def rewrite(self) -> list[str]:
        changes = ["SET n = n + 1", "SET code = code + 1", "SET text = 'new'", "REMOVE n", "SET n = 'x'"]
        return [f"UPDATE {self._choose_class()} {self._choose(changes)}"]

    def lock_all(self) -> list[str]:
        return [f"UPDATE {self._choose_class()} SET locked = true"]

    # --- classes

    def create_class(self, name: str = "", kind: str = "") -> list[str]:
        name = name or self._choose(list(_USUAL_KINDS))
        kind = kind or _USUAL_KINDS[name]
        if kind == "document":
            parent = self._choose(["", "", " ABSTRACT", f" EXTENDS {self._choose_class('document')}"])
        elif kind == "vertex":
            parent = f" EXTENDS {self._choose(['V', 'V', self._choose_class('vertex')])}"
        else:
            parent = " EXTENDS E"
        return [f"CREATE CLASS {name}{parent}", self._format_insert(name, kind, self._draw_fields(name))]

    def drop_class(self) -> list[str]:
        return [f"DROP CLASS {self._choose_class()} UNSAFE"]

    def drop_indexed_class(self) -> list[str]:
        return [f"DROP CLASS {self._choose(['Book', 'Memo', 'Person'])} UNSAFE"]

    def replace_class(self) -> list[str]:
        name = self._choose_class()
        return [f"DROP CLASS {name} UNSAFE", *self.create_class(name, self._choose([self._kinds[name], *_KINDS]))]

    def copy_class(self) -> list[str]:
        name = self._choose(["Book", "Memo"])
        originals = [fields for _, fields in sorted(self._records.items()) if fields.get("@class") == name]
        copies = [{field: value for field, value in fields.items() if field != "@class"} for fields in originals[:3]]
        schema = [f"CREATE CLASS {name}"]
        if self._random.random() < 0.5:
            schema += [f"CREATE PROPERTY {name}.code INTEGER", f"CREATE INDEX {name}.code UNIQUE"]
        inserts = [self._format_insert(name, "document", fields) for fields in copies]
        return [f"DROP CLASS {name} UNSAFE", *schema, *inserts]

    def alter_class(self) -> list[str]:
        parent = self._choose_class("document")
        change = self._choose(
            [f"SUPERCLASS +{parent}", "SUPERCLASS NULL", "STRICTMODE TRUE", "CUSTOM a=b", "ABSTRACT FALSE"]
        )
        return [f"ALTER CLASS {self._choose_class('document')} {change}"]

    def change_clusters(self) -> list[str]:
        name = f"extra{self._unique_value}"
        old_name = self._choose(
            sorted(value for cell, value in self._cells.items() if cell[0] == "cluster" and cell[1] > 5)
        )
        owner = self._choose_class("document")
        addition = [
            f"CREATE CLUSTER {name}",
            f"ALTER CLASS {owner} ADDCLUSTER {name}",
            f"ALTER CLASS {owner} DEFAULTCLUSTER {name}",
        ]
        return self._choose(
            [addition, addition, [f"ALTER CLUSTER {old_name} NAME {name}"], [f"DROP CLUSTER {old_name}"]]
        )

    # --- properties

    def create_property(self) -> list[str]:
        name, type_name = self._choose([("code", "INTEGER"), ("n", "INTEGER"), ("text", "STRING")])
        constraint = self._choose(["", " (MANDATORY)", " (MIN 2)", " (READONLY)"])
        return [f"CREATE PROPERTY {self._choose_class()}.{name} {type_name}{constraint}{self._draw_unsafe()}"]

    def declare_price(self) -> list[str]:
        return [f"CREATE PROPERTY {self._choose_class()}.price INTEGER{self._draw_unsafe()}"]

    def alter_property(self) -> list[str]:
        changes = ["MIN 0", "MIN 3", "MIN NULL", "MANDATORY TRUE", "MANDATORY FALSE", "READONLY FALSE", "NOTNULL TRUE"]
        return [f"ALTER PROPERTY {self._choose_property()} {self._choose(changes)}"]

    def change_type(self) -> list[str]:
        name = self._choose_property()
        type_name = self._choose(["STRING", "STRING", "LONG", "DOUBLE", "INTEGER"])
        change = f"ALTER PROPERTY {name} TYPE {type_name}{self._draw_unsafe()}"
        if ("index", name) not in self._cells:
            return [change]
        return [f"DROP INDEX {name}", change, f"CREATE INDEX {name} {self._cells['index', name]['type']}"]

    def widen_type(self) -> list[str]:
        return ["ALTER PROPERTY Item.credit TYPE LONG", self._choose(["UPDATE Item SET credit += 1", *self.rewrite()])]

    def rename_property(self) -> list[str]:
        return [
            "CREATE PROPERTY Memo.heading STRING",
            "UPDATE Memo SET heading = title",
            "ALTER PROPERTY Memo.heading MANDATORY TRUE",
            "DROP PROPERTY Memo.title",
            "UPDATE Memo REMOVE title",
        ]

    def drop_property(self) -> list[str]:
        return [f"DROP PROPERTY {self._choose_property()} FORCE"]

    def lift_constraint(self) -> list[str]:
        return [
            "ALTER PROPERTY Memo.text READONLY FALSE",
            f"UPDATE Memo SET text = '{self._unique_value}'",
            "ALTER PROPERTY Memo.text READONLY TRUE",
        ]

    # --- indexes

    def create_index(self) -> list[str]:
        index_type = self._choose(["UNIQUE", "UNIQUE", "NOTUNIQUE", "DICTIONARY"])
        return [f"CREATE INDEX {self._choose_property()} {index_type}"]

    def drop_index(self) -> list[str]:
        return [f"DROP INDEX {self._choose(sorted(self._model.current.list_names('index')))}"]

    def _change_index(self, name: str, new_index: str) -> list[str]:
        """Drop the index of a class and create another. Without an index, the records may get other keys."""
        changes = self._choose([[], [f"UPDATE {name} SET code = code + 1"], [f"UPDATE {name} SET n = n + 1"]])
        return [f"DROP INDEX {name}.code", *changes, f"CREATE INDEX {new_index}"]

    def rebuild_index(self) -> list[str]:
        name = self._choose(_INDEXED_CLASSES)
        return self._change_index(name, f"{name}.code UNIQUE")

    def replace_index(self) -> list[str]:
        name = self._choose(_INDEXED_CLASSES)
        return self._change_index(name, f"{name}_key ON {name} (code) {self._choose(['UNIQUE', 'UNIQUE_HASH_INDEX'])}")

    def loosen_index(self) -> list[str]:
        name = self._choose(_INDEXED_CLASSES)
        merge = self._choose([[], [], [f"UPDATE {name} SET code = 7"]])
        return [*self._change_index(name, f"{name}.code NOTUNIQUE"), *merge]
