"""Generates statements that change records. Their expressions and conditions come from `SqlGenerator`."""

from tests.compat.interop.sql_generator import FIELDS, SCHEMA, SqlGenerator

_DEFAULTS = (
    "lang STRING (DEFAULT 'en-US')", "state STRING (DEFAULT 'not set')", "icon STRING (DEFAULT 'avatar.png')",
    "quoted STRING (DEFAULT \"'N/A'\")", "since DATE (DEFAULT '2020-01-01')", "rate DOUBLE (DEFAULT '0.1')",
    "price DECIMAL (DEFAULT '19.99')", "flag BOOLEAN (DEFAULT 'false')", "size LONG (DEFAULT 7)",
    "words EMBEDDEDLIST STRING (DEFAULT \"['a', 'b']\")", "start DATETIME (DEFAULT \"date('02.01.20', 'HH.mm.ss')\")",
)  # fmt: skip
# With one record cluster for each class, new records are in the same one on both sides.
CHANGE_SCHEMA = (
    *(statement.replace("CLUSTERS 2", "CLUSTERS 1") for statement in SCHEMA),
    "CREATE CLASS Address CLUSTERS 1",
    "CREATE PROPERTY Address.zip LONG",
    "CREATE PROPERTY Address.city STRING (DEFAULT 'Europe/Rome')",
    "CREATE PROPERTY T.home EMBEDDED Address",
    "CREATE PROPERTY T.ads EMBEDDEDLIST Address",
    "CREATE PROPERTY T.named LINKMAP",
    "CREATE CLASS D CLUSTERS 1",
    *(f"CREATE PROPERTY D.{declaration}" for declaration in _DEFAULTS),
    "CREATE CLASS K CLUSTERS 1",
    "CREATE PROPERTY K.k INTEGER",
    "CREATE PROPERTY K.l LONG (DEFAULT 7)",
)
# Only here. The engine has no indexes, because they change its answers.
UPSERT_INDEX = "CREATE INDEX K.k UNIQUE"
_COLLECTION_ITEMS = {"tags": "text", "labels": "text", "nums": "integer", "links": "link", "peers": "link"}
# `{kind}` is as in sql_generator.py. `<` and `>` stand for the braces of a map.
_PATH_ASSIGNMENTS = (
    "map.a = {integer}", "map['b'] = {number}", "map.c = {scalar!}", "emb.i = {any}", "emb.s = {text}",
    "tags[{index}] = {scalar}", "nums[{index}] = {number}", "links[0] = {link}", "items[0].s = {text}",
    "named.a = {link!}", "named['b'] = {link}", "fresh['a'] = {any!}", "i += {integer}", "l -= {number}",
    "d += {fraction}", "m += {number}", "s += {text}", "t += {integer}", "missing += {scalar!}", "map.a += 1",
    "tags = tags || {text}", "links = links || {link}", "labels = labels || {texts}", "tags = 'a,b'",
    'lk = "{link!}"', 'x = "{link!}"', 's = "{link!}"', "x = '{link!}'", "i *= {integer}", "d /= {number}",
)  # fmt: skip
_MAP_ASSIGNMENTS = (
    'home = <"zip": {integer!}>', 'home = <"@type": "d", "zip": {number!}, "city": {scalar!}>',
    'ads = [<"zip": {integer!}>, <"zip": "12", "city": {text!}>]', 'x = <"@class": "Address", "zip": {integer!}>',
    'named = <"a": {link!}, "b": {link!}>', 'x = <"a": {any!}, "b": [<"c": {scalar}>]>',
    'home = <"zip": 1>, home.zip = 2',
)  # fmt: skip
_REMOVALS = (
    "{field}", "{field}, {field}", "tags[{index}]", "nums[0]", "links[1]", "items[0]", "tags[{text!}]",
    "labels[{text!}]", "map.a", "map['b']", "map = 'a'", "map = ['a', '12']", "emb.s", "emb['i']", "items[0].s",
    "items[i {comparator} {integer!}]", "items[s = {text!}]", "links[{condition}]", "peers[k {comparator} {index}]",
    "items = {document!}", "links = (SELECT FROM T WHERE k {comparator} {index})",
    "peers = (SELECT FROM T WHERE k = {index})",
)  # fmt: skip
_DEFAULT_INSERTS = (
    "SET k = 1", "SET lang = {text!}, since = {time!}", "SET size = null, copy = state", "SET rate = rate + {number!}",
    "(flag, price) VALUES ({boolean!}, {number!}), (null, 1)",
)  # fmt: skip
_UPSERT_ACTIONS = (
    "SET l = l + 1", "SET i = k * 2, s = {text!}", "SET i += {integer!} REMOVE s", 'MERGE <"x": {scalar!}>',
    'CONTENT <"k": KEY, "s": {text!}>', "SET tags = tags || {text!}", "SET l = (SELECT count(*) FROM T)",
)  # fmt: skip
_UPSERT_CONDITIONS = (
    "k = KEY", "k = KEY", "k = 'KEY'", "k = KEY + 0", "k = 1KEY AND z = 'a'", "(b = true AND k = 2KEY) AND k > 0",
)  # fmt: skip
# The id of a new record differs, and so does the version of a record that does not change.
_RETURNED_COLUMNS = ("k", "k, @class, l + 1 AS v", "$current.l", "i, s, x, tags", "@this.s AS s, lk.k AS v")


class ChangeGenerator(SqlGenerator):
    """Generates changes of the classes of CHANGE_SCHEMA."""

    def _generate_value(self, kind: str) -> str:
        if self._chance(0.04):
            return "null"
        if self._chance(0.1):
            return self.subquery(kind)
        kind = self._resolve_kind("any") if self._chance(0.12) else kind
        return self.literal(kind) if self._chance(0.5) else self.expression(kind, 1)

    def _generate_assignment(self) -> str:
        choose = self._random.choice
        if self._chance(0.25):
            return self._fill(choose(_PATH_ASSIGNMENTS), 0)
        if self._chance(0.1):
            return self._fill(choose(_MAP_ASSIGNMENTS), 0).replace("<", "{").replace(">", "}")
        name = choose((*FIELDS, "x", "x", "x"))
        return f"{name} = {self._generate_value(self._resolve_kind('any') if name == 'x' else FIELDS[name])}"

    def _generate_literals(self) -> dict[str, str]:
        names = self._random.sample(list(FIELDS), self._random.choice((1, 2, 4)))
        return {name: self.literal("any" if self._chance(0.08) else FIELDS[name]) for name in names}

    def _generate_content(self) -> str:
        return "{" + ", ".join(f'"{name}": {value}' for name, value in self._generate_literals().items()) + "}"

    def _generate_body(self) -> str:
        if self._chance(0.4):
            return f"CONTENT {self._generate_content()}"
        return "SET " + ", ".join(f"{name} = {value}" for name, value in self._generate_literals().items())

    def _generate_removal(self) -> str:
        if self._chance(0.65):
            return self._fill(self._random.choice(_REMOVALS), 0)
        name, item_kind = self._random.choice(list(_COLLECTION_ITEMS.items()))
        kind = self._random.choice((item_kind, FIELDS[name]))
        return f"{name} = {self.expression(kind, 0) if self._chance(0.2) else self.literal(kind)}"

    def _generate_vertices(self) -> str:
        first, second = self._random.sample(list(self._rids), 2)
        where = f"k = {self._random.randrange(12)}"
        return self._random.choice((str(first), str(first), f"[{first}, {second}]", f"(SELECT FROM T WHERE {where})"))

    def _generate_selection(self, target: str) -> tuple[str, str]:
        """Return a target, and the clauses at the end of the statement."""
        if self._chance(0.5):
            return self._generate_vertices(), ""
        where = f" WHERE {self.condition(1)}" * self._chance(0.8)
        return target, where + self._random.choice(("", "", " LIMIT 1", " LIMIT 3"))

    def _generate_update(self) -> str:
        choose = self._random.choice
        target, clauses = self._generate_selection(choose(("T", "T", "U")))
        match choose(("SET",) * 10 + ("REMOVE",) * 5 + ("MERGE", "CONTENT", "both")):
            case "SET":
                action = f"SET {self._generate_assignment()}"
            case "REMOVE":
                action = f"REMOVE {self._generate_removal()}"
            case "both":
                action = f"SET {self._generate_assignment()}, z = {choose(list(FIELDS))} REMOVE {choose(list(FIELDS))}"
            case keyword:
                action = f"{keyword} {self._generate_content()}"
        return f"UPDATE {target} {action}{self._generate_return(('', '@rid', '@this')) * self._chance(0.25)}{clauses}"

    def _generate_return(self, more_columns: tuple[str, ...] = ()) -> str:
        choose = self._random.choice
        columns = choose((*_RETURNED_COLUMNS, *more_columns))
        return choose(
            (f" RETURN AFTER {columns}",) * 3 + (f" RETURN BEFORE {columns or 'k'}",) * 2 + (" RETURN COUNT",)
        )

    def _generate_upsert(self) -> str:
        choose = self._random.choice
        action = self._fill(choose(_UPSERT_ACTIONS), 0).replace("<", "{").replace(">", "}")
        # CONTENT names the key, so the condition must name the same one.
        condition = "k = KEY" if action.startswith("CONTENT") else choose(_UPSERT_CONDITIONS)
        text = f"UPDATE K {action} UPSERT{self._generate_return() * self._chance(0.6)} WHERE {condition}"
        return text.replace("KEY", choose("12"))

    def _generate_returning_change(self) -> str:
        choose = self._random.choice
        return choose(
            (
                f"INSERT INTO T {self._generate_body()} RETURN {choose(_RETURNED_COLUMNS)}, @version",
                f"CREATE VERTEX U RETURN {choose(_RETURNED_COLUMNS)} {self._generate_body()}",
                f"DELETE FROM {choose('DK')} RETURN BEFORE{choose(('', ' LIMIT 1', ' WHERE k = 1'))}",
            )
        )

    def _generate_insert(self) -> str:
        if self._chance(0.2):
            return f"INSERT INTO D {self._fill(self._random.choice(_DEFAULT_INSERTS), 0)}"
        if self._chance(0.2):
            fields = self._generate_literals()
            row = f"({', '.join(fields.values())})"
            return f"INSERT INTO T ({', '.join(fields)}) VALUES {self._join(lambda: row, (1, 2))}"
        return f"{self._random.choice(('INSERT INTO T', 'INSERT INTO D', 'CREATE VERTEX U'))} {self._generate_body()}"

    def _generate_graph_change(self) -> str:
        choose = self._random.choice
        source = self._generate_vertices()
        destination = self._generate_vertices()
        vertices, clauses = self._generate_selection("T")
        edge_clauses = choose(("", "", " WHERE i = 1", " WHERE i > 0 LIMIT 2", " WHERE out.k < in.k"))
        return choose(
            (
                f"CREATE EDGE L FROM {source} TO {destination}",
                f"CREATE EDGE L FROM {source} TO {destination} {self._generate_body()}",
                f"DELETE EDGE L FROM {source} TO (SELECT FROM T)",
                f"DELETE EDGE L {choose(('FROM', 'TO'))} {source}",
                f"DELETE EDGE L{edge_clauses}",
                f"DELETE VERTEX {vertices}{clauses or ' LIMIT 2'}",
                f"UPDATE L {choose(('MERGE', 'CONTENT'))} {self._generate_content()}{edge_clauses}",
                f"UPDATE D {choose(('MERGE', 'CONTENT'))} {self._generate_content()}",
                f"DELETE FROM D{choose(('', ' LIMIT 1', ' WHERE k = 1'))}",
            )
        )

    def change(self) -> str:
        """Return a statement that changes records."""
        generators = (
            self._generate_update, self._generate_insert, self._generate_graph_change, self._generate_upsert,
            self._generate_returning_change,
        )  # fmt: skip
        return self._random.choices(generators, (13, 4, 3, 4, 2))[0]()
