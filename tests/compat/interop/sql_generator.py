"""Generates SQL from the grammar: a schema with each type, records, expressions, conditions and queries.

Most operands have the type that their operator expects. Some have any type, so that all pairs of types meet.
"""

from collections.abc import Callable, Sequence
from random import Random

from quiesce.records import RID

# The kind of each field of class T. A kind is a group of types whose values are often equal.
FIELDS = {
    "b": "boolean",
    **dict.fromkeys(("y", "h", "i", "l"), "integer"),
    **dict.fromkeys(("f", "d", "m"), "fraction"),
    **dict.fromkeys(("s", "ci"), "text"),
    **dict.fromkeys(("day", "t"), "time"),
    "bin": "binary",
    "lk": "link",
    **dict.fromkeys(("tags", "labels"), "texts"),
    "nums": "integers",
    **dict.fromkeys(("links", "peers"), "links"),
    "map": "map",
    "emb": "document",
    "items": "documents",
    # It has no property.
    "x": "mixed",
}
_PROPERTIES = (
    "k INTEGER", "b BOOLEAN", "y BYTE", "h SHORT", "i INTEGER", "l LONG", "f FLOAT", "d DOUBLE", "m DECIMAL",
    "s STRING", "ci STRING (COLLATE ci)", "day DATE", "t DATETIME", "bin BINARY", "lk LINK", "tags EMBEDDEDLIST STRING",
    "labels EMBEDDEDSET STRING", "nums EMBEDDEDLIST INTEGER", "links LINKLIST", "peers LINKSET",
    "map EMBEDDEDMAP INTEGER", "emb EMBEDDED", "items EMBEDDEDLIST",
)  # fmt: skip
SCHEMA = (
    "CREATE CLASS T EXTENDS V CLUSTERS 2",
    *(f"CREATE PROPERTY T.{declaration}" for declaration in _PROPERTIES),
    "CREATE CLASS U EXTENDS T CLUSTERS 1",
    "CREATE CLASS L EXTENDS E CLUSTERS 1",
)
INDEXES = (
    "CREATE INDEX T.k UNIQUE",
    "CREATE INDEX last_s ON T (s) DICTIONARY",
    *(f"CREATE INDEX T.{name} NOTUNIQUE" for name in FIELDS if name not in ("emb", "items", "x")),
    "CREATE INDEX map_values ON T (map BY VALUE) NOTUNIQUE",
    "CREATE INDEX i_s ON T (i, s) NOTUNIQUE",
    "CREATE INDEX b_h_t ON T (b, h, t) NOTUNIQUE",
    "CREATE INDEX y_d ON T (y, d) NOTUNIQUE",
    "CREATE INDEX tags_l ON T (tags, l) NOTUNIQUE",
)

_SMALL_INTEGERS = ("0", "1", "1", "2", "2", "3", "5", "12", "-1", "-7", "100")
_FRACTIONS = ("0.5", "1.0", "2.0", "-2.25", "12.5", "0.1", "19.99", "1234567.89", "48.858370123", "1e-4")
_TEXTS = ("a", "a", "b", "ada", "Ada", "ADA", "", " a b ", "é", "Zoë", "12", "1", "2.0", "true", "a-b", "it\\'s")
_TIMES = ("2020-01-02", "2020-01-02 00:00:00", "2020-01-02 05:00:00", "2019-12-31 23:59:59", "1969-07-20 20:17:40")
_RARE_LITERALS = {
    "integer": ("2147483647", "-2147483648", "3000000000", "2L", "300", "16777217", "1577941200000", "010"),
    "fraction": ("0.5d", "0.1d", "19.99f", "1e300", "0.0"),
    "text": ("'😀a'", "'ß'", "'a\\nb'", "' 12'", "'1e2'", "'NaN'", "'1_0'", '"b"'),
    "time": (
        "'2020-01-02 05:00:00.000'", "'2020-01-02 05:00:00.250'", "'2020-01-02T05:00:00'", "'2020-01-02 05:00'",
        "'2020-1-2'", "'1577941200000'", "1577941200000", "'2020-02-30'",
    ),
}  # fmt: skip
_SCALAR_KINDS = ("boolean", "integer", "integer", "fraction", "text", "text", "time", "link")
_KINDS = (*_SCALAR_KINDS, *_SCALAR_KINDS, "fraction", "texts", "integers", "links", *dict.fromkeys(FIELDS.values()))
_ITEM_KINDS = {"texts": "text", "integers": "integer", "links": "link", "documents": "document"}
_COMPARATORS = ("=", "=", "=", "<>", "!=", "<", "<=", ">", ">=")

# The forms of each kind. `{text}` is any expression of a kind, `{text_}` one that a point may follow, `{text!}` a
# literal. `number`, `scalar`, `list` and `any` stand for several kinds.
_POSTFIX_FORMS = {
    "boolean": ("{scalar_}.asBoolean()", "{link_}.b"),
    "integer": (
        "{any_}.size()", "{list_}.size()", "{text_}.length()", "{text_}.indexOf({text})", "{number_}.asInteger()",
        "{text_}.indexOf({text!}, {index})", "{number_}.asLong()", "{time_}.asLong()", "{integers_}[{index}]", "map.a",
        "{map_}['b']", "{document_}.i", "{link_}.i", "{link_}.k", "abs({integer})", "@version", "k",
    ),
    "fraction": ("{number_}.asFloat()", "{number_}.asDecimal()", "abs({fraction})", "{link_}.m", "{link_}.d"),
    "text": (
        "{text_}.toUpperCase()", "{text_}.toLowerCase()", "{text_}.trim()", "{text_}.left({index})",
        "{text_}.right({index})", "{text_}.substring({index})", "{text_}.substring({index}, {index})",
        "{text_}.charAt(0)", "{text_}.replace({text!}, {text!})", "{text_}.append({scalar})",
        "{text_}.prefix({scalar})",
        "{any_}.asString()", "{scalar_}.asString()", "{texts_}[{index}]", "{document_}.s", "{link_}.s", "{link_}['s']",
        "@class", "{link_}.@class", "@this.s",
    ),
    "time": ("{time_}.asDateTime()", "{scalar_}.asDateTime()", "{link_}.t"),
    "link": ("{link_}.lk", "{links_}[{index}]", "@rid", "{link_}.@rid"),
    "texts": (
        "{links_}.s", "{documents_}.s", "{documents_}['s']", "{map_}.keys()", "{document_}.keys()", "{text_}.asList()",
        "{texts_}.asSet()", "{texts_}.asList()", "{link_}.tags", "[{text}, {text}]",
    ),
    "integers": ("{links_}.i", "{documents_}.i", "{map_}.values()", "{integers_}.asSet()", "[{integer}]", "outE().i"),
    "links": (
        "out()", "in('L')", "out(['L', 'M'])", "both()",
        "out('L').out()", "outE('L').inV()", "inE().outV()", "bothE()", "{link_}.out()",
        "{links_}[{condition}]", "{links_}.lk", "{links_}.asSet()", "outE().bothV()", "out_L",
    ),
    "map": ("{link_}.map",),
    "document": ("{documents_}[{index}]", "{link_}.emb"),
    "documents": ("{documents_}[i {comparator} {integer!}]", "{documents_}[s = {text!}]"),
}  # fmt: skip
_OPERATOR_FORMS = {
    "integer": (
        "{integer} + {integer}", "{integer} - {integer}", "{integer} * {integer}", "{integer_} % 3",
        "({integer} + 1) * 2",
    ),
    "fraction": (
        "{fraction} + {number}", "{number} - {fraction}", "{number} * {fraction}", "{number} / {number}",
        "{fraction_} % {number}", "{integer_} / 4",
    ),
    "text": ("{text_} + {scalar_}", "{scalar_} + {text_}"),
    "time": ("{time_} + {integer}", "{time_} - {integer}", "{time_} - {time_}"),
    "texts": ("{texts} || {text}", "{texts} || {texts}"),
    "integers": ("{integer} || {integers}",),
    "links": ("{links} || {link}",),
}  # fmt: skip
_CONDITION_FORMS = (
    "{any} IS NULL", "{any} IS NOT NULL", "{field} IS DEFINED", "{field} IS NOT DEFINED", "{text} LIKE {like}",
    "{any} LIKE {like}", "{text} MATCHES {regex}", "{text} CONTAINSTEXT {text}", "{map} CONTAINSKEY {text!}",
    "{map} CONTAINSVALUE {integer}", "{links} CONTAINS ({condition})",
    "{documents} CONTAINS (i {comparator} {integer!})",
    "@this INSTANCEOF 'U'", "@this INSTANCEOF T", "{number} {comparator} {number}", "{any} {comparator} {any}",
    "{scalar} {comparator} {scalar}", "i = {integer!} AND s = {text!}", "k IN [{index}, 9, {index}]",
)  # fmt: skip
_AGGREGATE_FORMS = (
    "count(*)", "count({any})", "min({scalar})", "max({scalar})", "max({list})", "min({integers})", "sum({number})",
    "sum({integers})", "avg({number})", "avg({integers})", "max({number}) - min({number})",
)  # fmt: skip
_WORDS = {
    "index": ("0", "0", "1", "2", "3", "7"),
    "comparator": _COMPARATORS,
    "field": (*FIELDS, "missing"),
    "like": ("'a%'", "'%A'", "'?d?'", "'%'", "'1%'", "'%.%'", "'a_b'", "''", "'%ë'"),
    "regex": ("'a.*'", "'[A-Z].+'", "'[0-9]+'", "'(?i)ada'", "''", "'a|b'"),
}
_KIND_GROUPS = {"number": ("integer", "fraction"), "scalar": _SCALAR_KINDS, "list": tuple(_ITEM_KINDS), "any": _KINDS}


class SqlGenerator:
    """Generates texts of SQL about the class T. `rids` are the records that links may lead to."""

    def __init__(self, random: Random, rids: Sequence[RID]) -> None:
        self._random = random
        self._rids = rids

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _join(self, generate: Callable[[], str], counts: Sequence[int] = (0, 1, 1, 2, 2, 3)) -> str:
        return ", ".join(generate() for _ in range(self._random.choice(counts)))

    def _resolve_kind(self, kind: str | None) -> str:
        return self._random.choice(_KIND_GROUPS.get(kind or "any", (str(kind),)))

    def _fill(self, form: str, depth: int) -> str:
        """Replace each `{slot}` of a form."""
        head, *parts = form.split("{")
        for part in parts:
            slot, rest = part.split("}")
            if slot in _WORDS:
                text = self._random.choice(_WORDS[slot])
            elif slot == "condition":
                text = self.condition(min(depth, 1))
            elif slot.endswith("!"):
                text = self.literal(slot[:-1])
            elif slot.endswith("_"):
                text = self._generate_postfix(self._vary_kind(slot[:-1]), depth)
            else:
                text = self.expression(self._vary_kind(slot), depth)
            head += text + rest
        return head

    def _vary_kind(self, kind: str) -> str:
        return self._resolve_kind("any" if self._chance(0.05) else kind)

    # --- values

    def literal(self, kind: str | None = None, *, rare: float = 0.12) -> str:
        """Return a literal. `rare` is the probability of a value that some fields of this kind cannot store."""
        kind = self._resolve_kind(kind)
        choose = self._random.choice
        if kind in _RARE_LITERALS and self._chance(rare):
            return choose(_RARE_LITERALS[kind])
        if kind in _ITEM_KINDS:
            return f"[{self._join(lambda: self.literal(_ITEM_KINDS[kind], rare=rare))}]"
        if kind == "map":
            keys = self._random.sample(("a", "b", "12"), choose((0, 1, 2, 2)))
            return "{" + ", ".join(f'"{key}": {choose(_SMALL_INTEGERS)}' for key in keys) + "}"
        if kind == "document":
            text = choose(("", f', "s": {self.literal("text", rare=0)}', f', "s": {self.literal("text", rare=0)}'))
            return f'{{"@type": "d", "i": {choose(_SMALL_INTEGERS)}{text}}}'
        if kind == "mixed":
            return self.literal(choose(("boolean", "integer", "fraction", "text", "texts")), rare=rare)
        choices = {
            "boolean": ("true", "false"),
            "integer": _SMALL_INTEGERS,
            "fraction": _FRACTIONS,
            "text": [f"'{text}'" for text in _TEXTS],
            "time": [f"'{text}'" for text in _TIMES],
            "binary": ("'YWJjZA=='", "'AAECAwQF'"),
            "link": [str(rid) for rid in self._rids[:5]],
        }
        return choose(choices[kind])

    def assignments(self) -> str:
        """Return the SET clause for a record. Some fields are missing, and some are null."""
        values = {
            name: "null" if self._chance(0.08) else self.literal(kind, rare=0.2 * (name in ("l", "d", "s")))
            for name, kind in FIELDS.items()
            if self._chance(0.88)
        }
        return ", ".join(f"{name} = {value}" for name, value in values.items())

    def _generate_field(self, kind: str) -> str:
        if self._chance(0.04):
            return self._random.choice(("x", "x", "missing"))
        return self._random.choice([name for name, field_kind in FIELDS.items() if field_kind == kind])

    def _generate_postfix(self, kind: str, depth: int) -> str:
        if depth <= 0 or kind not in _POSTFIX_FORMS or self._chance(0.45):
            return self._generate_field(kind)
        functions = ("coalesce({K}, {K})", "ifnull({K}, {K})", "ifnull({any}, {K}, {K})", "if({scalar}, {K}, {K})")
        form = self._random.choice(functions if self._chance(0.1) else _POSTFIX_FORMS[kind])
        return self._fill(form.replace("{K}", f"{{{kind}}}"), depth - 1)

    def expression(self, kind: str | None = None, depth: int = 2) -> str:
        """Return an expression that is mostly of one kind."""
        kind = self._resolve_kind(kind)
        if self._chance(0.15):
            return self.literal(kind)
        if depth > 0 and kind in _OPERATOR_FORMS and self._chance(0.25):
            return self._fill(self._random.choice(_OPERATOR_FORMS[kind]), depth - 1)
        return self._generate_postfix(kind, depth)

    def subquery(self, kind: str | None = None) -> str:
        """Return a query in parentheses with records or one column, and with no, one or several rows."""
        kind = self._resolve_kind(kind)
        field = self._generate_field(kind)
        columns = [field, field, f"max({field})" if kind in _SCALAR_KINDS else field, *[""] * 3 * (kind == "link")]
        where = self._random.choice(("k = 1", "k = 2", "k = 3", "k < 4", "k = 99"))
        return f"(SELECT {self._random.choice(columns)} FROM T WHERE {where})"

    # --- conditions

    def _generate_operand(self, kind: str, depth: int) -> str:
        if self._chance(0.08):
            return self.subquery(kind)
        if self._chance(0.02):
            return "null"
        kind = self._vary_kind(kind)
        return self.literal(kind) if self._chance(0.65) else self.expression(kind, depth)

    def condition(self, depth: int = 2) -> str:
        """Return a condition."""
        choose = self._random.choice
        if depth > 0 and self._chance(0.2):
            forms = ("{0} AND {1}", "{0} OR {1}", "NOT ({0})", "({0} OR {1}) AND k < 9", "NOT ({0}) AND {1}")
            return choose(forms).format(self.condition(depth - 1), self.condition(depth - 1))
        depth = choose((0, 0, depth - 1, depth))
        if self._chance(0.3):
            return self._fill(choose(_CONDITION_FORMS), depth)
        kind = self._resolve_kind(None)
        left = self.expression(kind, depth)
        if kind in _ITEM_KINDS and self._chance(0.8):
            operator = choose(("CONTAINS", "CONTAINS", "CONTAINS", "CONTAINSALL", "CONTAINSANY", "IN", "NOT IN"))
            takes_item = self._chance(0.85 if operator == "CONTAINS" else 0.05)
            return f"{left} {operator} {self._generate_operand(_ITEM_KINDS[kind] if takes_item else kind, depth)}"
        if self._chance(0.25):
            lists = [name for name, item_kind in _ITEM_KINDS.items() if item_kind == kind]
            literals = f"[{self._join(lambda: self.literal(self._vary_kind(kind)))}]"
            candidates = choose((literals, literals, self.subquery(kind), self.expression(choose(lists or ["any"]), 1)))
            return f"{left} {choose(('IN', 'IN', 'NOT IN'))} {candidates}"
        if kind in _SCALAR_KINDS and self._chance(0.12):
            return f"{left} BETWEEN {self._generate_operand(kind, 0)} AND {self._generate_operand(kind, 0)}"
        operator = choose(_COMPARATORS if kind in _SCALAR_KINDS else ("=", "<>"))
        return f"{left} {operator} {self._generate_operand(kind, depth)}"

    # --- queries

    def _generate_target(self) -> str:
        if self._chance(0.85):
            return "T"
        first, second = self._random.sample(list(self._rids), 2)
        steps = self._random.choice(("out()", "in('L')", "lk", "links, lk"))
        return self._random.choice(
            (
                "U", "cluster:t", str(first), f"[{first}, {second}]", f"(SELECT FROM T WHERE {self.condition(0)})",
                "(SELECT *, 1 AS z FROM T)", "(SELECT @this FROM U)", "(SELECT FROM T ORDER BY k DESC LIMIT 5)",
                f"(SELECT expand({self.expression('links', 1)}) FROM T)",
                f"(SELECT FROM (TRAVERSE {steps} FROM {first}) ORDER BY k)",
                f"(SELECT FROM (TRAVERSE {steps} FROM {first} MAXDEPTH 2) ORDER BY k)",
            )
        )  # fmt: skip

    def _generate_page(self) -> str:
        return self._random.choice(("", "", " LIMIT 3", " SKIP 2", " SKIP 1 LIMIT 4", " LIMIT 2 SKIP 50", " LIMIT -1"))

    def query(self) -> str:
        """Return a query."""
        choose = self._random.choice
        shape = choose(
            ("filter",) * 9 + ("columns",) * 5 + ("aggregate", "group", "order", "distinct", "expand", "rows")
        )
        source = f"FROM {self._generate_target()}"
        if shape == "filter" or self._chance(0.25):
            source += f" WHERE {self.condition()}"
        match shape:
            case "filter":
                return f"SELECT k {source}{' LIMIT 2' * self._chance(0.05)}"
            case "columns":
                column = self.subquery() if self._chance(0.03) else self.expression(depth=choose((1, 2, 2, 3)))
                return f"SELECT k, {column} AS v {source}"
            case "aggregate":
                return (
                    f"SELECT {self._fill(choose(_AGGREGATE_FORMS), 1)} AS v{', count(*)' * self._chance(0.3)} {source}"
                )
            case "group":
                key = self.expression(depth=1)
                aggregate = self._fill(choose(_AGGREGATE_FORMS), 0)
                return f"SELECT {key} AS g, {aggregate} AS v {source} GROUP BY g"
            case "order":
                order = f"ORDER BY v {choose(('ASC', 'DESC'))}, k{choose(('', ' DESC'))}"
                return f"SELECT k, {self.expression('scalar', 1)} AS v {source} {order}{self._generate_page()}"
            case "distinct":
                # OrientDB reads `DISTINCT (` as the call of a function.
                return f"SELECT DISTINCT {self._generate_postfix(self._resolve_kind(None), 1)} AS v {source}"
            case "expand":
                return f"SELECT expand({self.expression(choose(('list', 'list', 'link', 'any')), 1)}) {source}"
        columns = choose(("", "*", "@this", "*, 1 AS z", "@rid, @class, s", "lk.s, tags[0], i + 1, s.length()"))
        order = f" ORDER BY {self._generate_field('text')}, k" * self._chance(0.5)
        return f"SELECT {columns} {source}{order}{self._generate_page()}"
