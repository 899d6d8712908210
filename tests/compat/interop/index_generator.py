"""Generates the queries that indexes can answer, and those that only look so."""

from tests.compat.interop.sql_generator import FIELDS, SqlGenerator

# The fields of the composite indexes in `INDEXES`, and a field alone.
_FIELD_GROUPS = (("i", "s"), ("b", "h", "t"), ("y", "d"), ("tags", "l"), *[()] * 5)
_SCALAR_FIELDS = ("k", "k", "b", "y", "h", "i", "l", "f", "d", "m", "s", "ci", "day", "t", "lk")
# Other clients may store items that match these, but whose keys differ or are missing.
_COLLECTION_CONDITIONS = ("map CONTAINSVALUE 1", "map CONTAINSVALUE 2", "tags CONTAINS '02'", "tags CONTAINS 'TRUE'")
_ORDER_COMPARATORS = ("<", "<=", ">", ">=")


class IndexQueryGenerator(SqlGenerator):
    """Generates ranges, BETWEEN, prefixes of composite keys, OR, IN, and ORDER BY with LIMIT, on the class T."""

    def _generate_constant(self, field: str) -> str:
        kind = FIELDS.get(field, "integer")
        if self._chance(0.06):
            return self.subquery(kind)
        if self._chance(0.02):
            return "null"
        if kind in ("integer", "fraction") and self._chance(0.3):
            kind = "number"
        if kind == "time" and self._chance(0.2):
            return f"date({self.literal(kind, rare=0)})"
        return self.literal(self._vary_kind(kind), rare=0.2)

    def _generate_equality(self, field: str) -> str:
        if field == "tags":
            return f"tags CONTAINS {self.literal('text')}"
        forms = ("{f} = {0}", "{f} = {0}", "{f} = {0}", "{f} IN [{0}, {1}]", "{f} IS NULL", "{f} IN {query}")
        constants = (self._generate_constant(field) for _ in range(2))
        return self._random.choice(forms).format(*constants, f=field, query=self.subquery(FIELDS.get(field, "integer")))

    def _generate_predicate(self, field: str) -> str:
        if field == "tags" or self._chance(0.25):
            return self._generate_equality(field)
        forms = (
            "{f} {2} {0}", "{f} {2} {0}", "{0} {2} {f}", "{f} BETWEEN {0} AND {1}", "{f} BETWEEN {0} AND {1}",
            "{f} {2} {0} AND {f} {3} {1}", "({f} {2} {0} OR {f} = {1})", "{f} IS NOT NULL",
        )  # fmt: skip
        constants = (self._generate_constant(field) for _ in range(2))
        return self._random.choice(forms).format(*constants, *self._random.choices(_ORDER_COMPARATORS, k=2), f=field)

    def _generate_index_use(self) -> tuple[str, list[str]]:
        """Return a condition on the first fields of an index, and the fields in whose order its entries then are."""
        *prefix, last = fields = self._random.choice(_FIELD_GROUPS) or (self._random.choice(_SCALAR_FIELDS),)
        count = self._random.randrange(len(prefix) + 1)
        parts = [*map(self._generate_equality, prefix[:count])]
        if not parts or self._chance(0.6):
            parts.append(self._generate_predicate(fields[count]))
        return " AND ".join(parts), [field for field in fields[count:] if field != "tags"] or [last]

    def index_condition(self) -> str:
        """Return a condition that names indexed fields."""
        if self._chance(0.1):
            return self._random.choice(_COLLECTION_CONDITIONS)
        forms = ("{0}", "{0}", "{0}", "{0} OR {1}", "{0} AND {1}", "({0} OR {1}) AND {2}", "{0} OR {1} AND {2}")
        last = self.condition(0) if self._chance(0.3) else self._generate_index_use()[0]
        return self._random.choice(forms).format(self._generate_index_use()[0], self._generate_index_use()[0], last)

    def index_query(self, *, has_ties: bool = False) -> str:
        """Return a query. With `has_ties`, its ORDER BY may leave the order of some rows open."""
        choose = self._random.choice
        target = choose("TTTU")
        page = choose((" LIMIT 1", " LIMIT 3", " SKIP 2 LIMIT 2", " LIMIT 9"))
        if self._chance(0.55):
            return f"SELECT k FROM {target} WHERE {self.index_condition()}{page * self._chance(0.25)}"
        condition, fields = self._generate_index_use()
        where = choose(("", f" WHERE {condition}", f" WHERE {condition}", f" WHERE {self.index_condition()}"))
        direction = choose(("", " DESC"))
        order = [field + (choose(("", " DESC")) if self._chance(0.1) else direction) for field in fields]
        order = order[: choose((1, 3))] + ["k"] * (not has_ties or self._chance(0.3))
        columns = ("k", f"k, 0 - k AS {fields[0]}", "DISTINCT b", "expand(tags)", "count(*)")
        column = choose(columns) if has_ties and self._chance(0.2) else "k"
        return f"SELECT {column} FROM {target}{where} ORDER BY {', '.join(order)}{page}"
