"""Generates queries with LET, UNWIND, and the functions on collections and formats."""

from tests.compat.interop.sql_generator import SqlGenerator

# The slots are those of sql_generator.py. `LIST` is a collection, and `ITEM` has the kind of its items.
_COLLECTION_FORMS = (
    "unionAll(LIST, LIST)", "unionAll(LIST, ITEM, LIST)", "list(LIST, ITEM)", "list(ITEM, ITEM, null)",
    "set(LIST, LIST)", "set(ITEM, LIST)", "intersect(LIST, LIST)", "intersect(LIST, LIST, ITEM)",
    "difference(LIST, LIST)", "difference(LIST, ITEM, LIST)", "symmetricDifference(LIST, LIST)", "first(LIST)",
    "last(LIST)", "first({any})", "map('a', ITEM, 'b', LIST)", "set(LIST, LIST).size()", "list({any}, {any})",
    "unionAll({any}, {any})",
)  # fmt: skip
_AGGREGATE_FORMS = (
    "list(LIST)", "list(ITEM)", "set(LIST)", "set(ITEM)", "unionAll(LIST)", "intersect(ifnull(LIST, ITEM))",
    "symmetricDifference(LIST)", "map(k.asString(), ITEM)", "map(map)", "set(LIST).size()", "list({any})",
)  # fmt: skip
_FORMAT_FORMS = (
    "{time_}.format('yyyy-MM-dd')", "{time_}.format('EEE, d MMM yy hh:mm a')", "{time_}.format('EEEE MMMM h')",
    "{time_}.format('yyyy-MM-dd HH:mm:ss.SSS XXX', 'Asia/Kolkata')", "[t, t].format('HH:mm Z')",
    "{time_}.asDate()", "{time!}.asDate()", "{integer_}.format('%05d')", "{fraction_}.format('%.2f')",
    "format('%s and %5s', {scalar}, {text})", "format('%-6d|%,d', {integer}, {integer})", "{scalar_}.format('<%s>')",
    "format('%,12.1f %f%%', {fraction}, {fraction})", "format('%2$.2s %1$s', {integer}, {text})",
    "format('%08.3f', {fraction})", "date('2020-01-02', 'yyyy-MM-dd').format('dd.MM.yyyy')",
)  # fmt: skip
# `OTHERS` is a query on T that depends on the row. `SOME` is one that does not.
_LET_FORMS = (
    "SELECT k, $a AS v FROM T LET $a = {any}",
    "SELECT k, $a, $b FROM T LET $a = {integer}, $b = $a + k WHERE $b {comparator} {index}",
    "SELECT k FROM T LET $a = {integer} WHERE {condition} ORDER BY $a DESC, k LIMIT 4",
    "SELECT k, $a AS v FROM T LET $a = {scalar!} WHERE k > {index}",
    "SELECT k FROM T LET $a = {index} WHERE k {comparator} $a",
    "SELECT $g AS g, sum($n) AS v FROM T LET $g = k % 3, $n = k * 2 GROUP BY $g",
    "SELECT k, $a AS v FROM T LET $a = set(LIST)",
    "SELECT $current.k AS k, $current AS v FROM T WHERE {condition}",
    "SELECT k, $a.size() AS n, $a[0].s AS v FROM T LET $a = SOME",
    "SELECT k FROM T LET $a = SOME WHERE lk IN $a",
    "SELECT k FROM T LET $a = SOME WHERE k IN $a.i OR k = $a[0].k",
    "SELECT k FROM $a LET $a = SOME",
    "SELECT expand($c) LET $a = SOME, $b = SOME, $c = unionAll($a, $b)",
    "SELECT k FROM (SELECT expand($c) LET $a = SOME, $b = SOME, $c = intersect($a, $b)) ORDER BY k",
    "SELECT k FROM (SELECT expand(difference($a, $b)) LET $a = SOME, $b = SOME) ORDER BY k",
    "SELECT k, $a.k AS v FROM T LET $a = OTHERS",
    "SELECT k, $a.k AS v FROM T LET $a = OTHERS WHERE {condition} ORDER BY k DESC SKIP 1 LIMIT 3",
    "SELECT k FROM T LET $a = OTHERS WHERE $a.size() {comparator} {index}",
    "SELECT k FROM T WHERE lk IN OTHERS",
    "SELECT expand($a) FROM U LET $a = OTHERS",
    "SELECT k, (SELECT count(*) AS n FROM OTHERS_BELOW) AS v FROM T",
    "SELECT k, $b.k AS v FROM T LET $a = k + 1, $b = (SELECT FROM T WHERE k > $parent.$current.$a)",
    "SELECT k, $b.k AS v FROM U LET $a = {index}, $b = (SELECT FROM T WHERE k > $parent.$a AND i <> $a)",
    "SELECT k, $a.k AS v FROM T LET $a = (SELECT expand(out()) FROM $parent.$current)",
    "SELECT k, $a.k AS v FROM T LET $a = (SELECT k FROM $current)",
    "SELECT k, $a.size() AS v FROM T LET $a = (SELECT FROM (TRAVERSE lk FROM $parent.$parent.$current))",
)
_UNWIND_FORMS = (
    "SELECT k, LIST AS v FROM T UNWIND v",
    "SELECT k, {any} AS v FROM T WHERE {condition} UNWIND v SKIP 1 LIMIT 5",
    "SELECT k, tags, nums FROM T UNWIND tags, nums",
    "SELECT k, nums FROM T ORDER BY nums DESC, k UNWIND nums LIMIT 6",
    "SELECT FROM (SELECT k, tags, map, emb, items FROM U) UNWIND {field}",
    "SELECT tags, count(*) AS n FROM (SELECT tags FROM T UNWIND tags) GROUP BY tags",
    "SELECT b, list(k) AS v FROM T GROUP BY b UNWIND v",
    "SELECT k, $a AS v FROM T LET $a = LIST UNWIND v",
    "SELECT k FROM (SELECT expand(set({links})) FROM T) ORDER BY k",
)
_CORRELATIONS = (
    "k {comparator} $parent.$current.k", "i = $parent.$current.i", "s = $parent.current.s", "lk = $parent.$current",
    "@rid IN $parent.$current.links", "links CONTAINS $parent.$current.@rid", "k < $parent.$current.lk.k",
)  # fmt: skip


class ClauseQueryGenerator(SqlGenerator):
    """Generates these queries on the class T."""

    def _fill_clauses(self, form: str) -> str:
        choose = self._random.choice
        collection, item = choose((("texts", "text"), ("integers", "integer"), ("links", "link")))
        others = f"(SELECT FROM T WHERE {choose(_CORRELATIONS)})"
        form = form.replace("OTHERS_BELOW", others.replace("$parent", "$parent.$parent")).replace("OTHERS", others)
        form = form.replace("LIST", f"{{{collection}}}").replace("ITEM", f"{{{item}}}")
        return self._fill(form.replace("SOME", "(SELECT FROM T WHERE k {comparator} {index})"), choose((0, 0, 1)))

    def clause_query(self) -> str:
        """Return a query."""
        choose = self._random.choice
        forms = (
            choose(_LET_FORMS),
            choose(_UNWIND_FORMS),
            f"SELECT k, {choose(_COLLECTION_FORMS)} AS v FROM T",
            f"SELECT {choose(_AGGREGATE_FORMS)} AS v FROM T{choose(('', ' WHERE k < 2', ' GROUP BY b'))}",
            f"SELECT k, {choose(_FORMAT_FORMS)} AS v FROM T",
        )
        return self._fill_clauses(self._random.choices(forms, (4, 2, 3, 2, 2))[0])
