"""Random statements and transactions, each with its effect on the records of the model."""

from collections.abc import Iterable
from random import Random
from typing import Any

from quiesce.records import RID
from tests.robustness.undos.model import CLASS, Fields, Key, Link, Model, delete_with_edges, without_missing

SCHEMA = (
    "CREATE CLASS Person EXTENDS V",
    "CREATE CLASS Knows EXTENDS E",
    "CREATE CLASS Note",
    "CREATE PROPERTY Person.n INTEGER",
    "CREATE PROPERTY Person.code INTEGER",
    "CREATE INDEX Person.code UNIQUE",
)
CLASSES = ("Person", "Knows", "Note")
GROWTH = ("create_vertex", "create_note", "create_edges", "create_edges", "link")
_IN_TRANSACTION = ("update", "update", "change_key", "delete")
KINDS = (
    *GROWTH,
    *_IN_TRANSACTION,
    *("create_vertex", "delete", "update_class", "update_class", "delete_many", "exchange_keys", "move", "transact"),
)
# With few values, statements often meet, and often bring back an earlier value.
_CODES = range(9)
_VALUES: dict[str, list[Any]] = {"n": [0, 1, 2, None], "m": [1.5, "text", [1, 2], None]}


class Draft:
    """One statement. Each of `KINDS` is a method, which raises IndexError if the records that it needs are missing.

    Attributes:
        sql: several statements are one transaction. None at all: SQL cannot say it, so the client writes the records.
        target: the records afterwards, without the `created` ones, whose ids the database chooses.
    """

    def __init__(self, model: Model, random: Random, unique_value: int = 0) -> None:
        self._model = model
        self._random = random
        self._unique_value = unique_value
        self.sql: list[str] = []
        self.target = dict(model.records)
        self.created: list[Fields] = []

    def _choose(self, *class_names: str) -> RID:
        return self._random.choice([rid for rid in self._model.select(*class_names) if self.target[rid]])

    def set_fields(self, subject: object, keys: Iterable[Key], **values: Any) -> None:
        assignments = ", ".join(f"{name} = {value!r}" for name, value in without_missing(values).items())
        removals = ", ".join(name for name, value in values.items() if value is None)
        self.sql.append(f"UPDATE {subject}{assignments and ' SET '}{assignments}{removals and ' REMOVE '}{removals}")
        self.target.update({key: without_missing(self.target[key] | values) for key in keys})

    def _draw_values(self) -> Fields:
        names = self._random.choice(["n", "n", "m", "nm"])
        return {name: self._unique_value or self._random.choice(_VALUES[name]) for name in names}

    def create_vertex(self) -> None:
        code = self._random.choice(_CODES)
        n = self._random.randrange(3)
        self.sql.append(f"CREATE VERTEX Person SET code = {code}, n = {n}")
        self.created.append({CLASS: "Person", "code": code, "n": n})

    def create_note(self) -> None:
        if self._model.has_notes:
            about = self._choose(*CLASSES)
            self.sql.append(f"INSERT INTO Note SET n = 1, about = {about}")
            self.created.append({CLASS: "Note", "n": 1, "about": about})

    def create_edges(self) -> None:
        source = self._choose("Person")
        targets = {self._choose("Person") for _ in range(self._random.choice([1, 4]))}
        self.sql.append(f"CREATE EDGE Knows FROM {source} TO [{', '.join(map(str, sorted(targets)))}] SET n = 1")
        self.created += [{CLASS: "Knows", "out": source, "in": target, "n": 1} for target in targets]

    def link(self) -> None:
        link = Link(self._choose("Person"), self._choose("Person"))
        self.target[link] = {"count": self.target.get(link, {}).get("count", 0) + 1}

    def move(self) -> None:
        edge = self._choose("Knows")
        self.target[edge] = self.target[edge] | {"in": self._choose("Person")}

    def update(self) -> None:
        rid = self._choose(self._random.choice(CLASSES), "Person")
        self.set_fields(rid, [rid], **self._draw_values())

    def update_class(self) -> None:
        class_name = self._random.choice(["Person", *CLASSES])
        self.set_fields(class_name, self._model.select(class_name), **self._draw_values())

    def change_key(self) -> None:
        rid = self._choose("Person")
        self.set_fields(rid, [rid], code=self._random.choice(_CODES), **self._draw_values())

    def exchange_keys(self) -> None:
        first = self._choose("Person")
        second = self._choose("Person")
        for rid, other in ((first, second), (second, first)):
            self.set_fields(rid, [rid], code=self._model.records[other]["code"])

    def _delete(self, class_name: str, subject: object, rids: list[RID]) -> None:
        keyword = {"Person": "VERTEX", "Knows": "EDGE", "Note": "FROM"}[class_name]
        self.sql.append(f"DELETE {keyword} {subject}")
        delete_with_edges(self.target, rids)

    def delete(self) -> None:
        rid = self._choose(class_name := self._random.choice(["Person", *CLASSES]))
        self._delete(class_name, rid, [rid])

    def delete_many(self) -> None:
        class_name = self._random.choice(CLASSES)
        rids = [rid for rid in self._model.select(class_name) if self.target[rid].get("n") in (0, 1)]
        self._delete(class_name, f"{class_name} WHERE n IN [0, 1]", rids)

    def transact(self) -> None:
        for kind in (*self._random.choices(_IN_TRANSACTION, k=2), self._random.choice(GROWTH[:-1])):
            getattr(self, kind)()
