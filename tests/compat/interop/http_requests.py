"""HTTP requests for OrientDB's server and for `quiesce web`, and the page docs/http.md about their answers."""

import json
from collections.abc import Iterable
from typing import Any

SQL = "/command/shop/sql"
BOTH = "SELECT FROM Person WHERE name IN ['Ada', 'Bob'] ORDER BY name"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
ADA = {"@class": "Person", "name": "Ada", "born": "1815-12-10"}
# Method, path, body, headers. `{Ada}` is the record id of the person with this name.
SAME: list[tuple[str, str, Any, dict[str, str]]] = [
    ("GET", "/connect/shop", None, {}),
    ("GET", "/connect/unknown", None, {}),
    ("GET", "/database/unknown", None, {}),
    ("GET", "/isEE", None, {}),
    ("GET", "/sso", None, {}),
    ("GET", "/ping", None, {}),
    ("GET", "/nothing/at/all", None, {}),
    ("GET", "/batch/shop", None, {}),
    # Schema
    ("POST", SQL, "CREATE CLASS Person EXTENDS V", {}),
    ("POST", SQL, "CREATE CLASS Person EXTENDS V", {}),
    ("POST", SQL, "CREATE CLASS Person IF NOT EXISTS", {}),
    ("POST", SQL, "CREATE CLASS Knows EXTENDS E", {}),
    ("POST", SQL, "CREATE PROPERTY Person.name STRING", {}),
    ("POST", SQL, "CREATE PROPERTY Person.born DATE", {}),
    ("POST", SQL, "CREATE PROPERTY Person.number INTEGER", {}),
    ("POST", SQL, "CREATE INDEX Person.name ON Person (name) UNIQUE", {}),
    ("POST", SQL, "CREATE CLASS Other", {}),
    ("POST", SQL, "TRUNCATE CLASS Other", {}),
    ("POST", SQL, "DROP CLASS Other", {}),
    ("POST", SQL, "DROP CLASS Other IF EXISTS", {}),
    # Records
    ("POST", "/document/shop", ADA, {}),
    ("POST", "/document/shop", ADA, {}),
    ("POST", "/document/shop/-1:-1", {"@class": "Person", "@rid": "#-1:-1", "@version": 0, "name": "Bob"}, {}),
    ("POST", "/document/shop", {"@class": "Unknown", "name": "new class"}, {}),
    (
        "POST",
        SQL,
        "INSERT INTO Person SET name = 'Cy', f = 1.5, d = 6.5d, big = 12345678901, l = [1, 2], n = null",
        {},
    ),
    (
        "POST",
        SQL,
        "INSERT INTO Person SET name = 'Dan', e = {'@type': 'd', 'x': 1}, m = {'k': 1}, b = true, s = 'ü'",
        {},
    ),
    ("POST", SQL, "CREATE EDGE Knows FROM {Ada} TO {Bob} SET since = 1833", {}),
    ("GET", "/document/shop/{Ada}", None, {}),
    ("GET", "/document/shop/%23{Ada}", None, {}),
    ("GET", "/document/shop/{Ada}/*:0", None, {}),
    ("HEAD", "/document/shop/{Ada}", None, {}),
    ("GET", "/document/shop/9:77777", None, {}),
    ("HEAD", "/document/shop/9:77777", None, {}),
    ("PUT", "/document/shop/{Cy}", {"@class": "Person", "@version": 9, "name": "Cy"}, {}),
    ("PUT", "/document/shop/{Cy}", {"@class": "Person", "name": "Cy"}, {"If-Match": "9"}),
    ("PUT", "/document/shop/{Cy}", {"@class": "Person", "@version": 1, "name": "Cy", "number": "5"}, {}),
    ("PUT", "/document/shop/{Cy}?updateMode=partial", {"x": 1}, {}),
    ("PATCH", "/document/shop/{Cy}", {"x": 2}, {}),
    # Queries
    ("POST", SQL, BOTH, {}),
    ("POST", f"{SQL}/-/1", BOTH, {}),
    ("POST", f"{SQL}/-/1", f"{BOTH} LIMIT 2", {}),
    ("POST", SQL, {"command": "SELECT name FROM Person WHERE name = :name", "parameters": {"name": "Ada"}}, {}),
    ("POST", SQL, {"command": "SELECT name FROM Person WHERE name = ?", "parameters": ["Ada"]}, {}),
    ("POST", SQL, "SELECT name, born, number, e, m, out() AS o, in() AS i, @rid AS r FROM Person ORDER BY name", {}),
    ("POST", SQL, "SELECT count(*) FROM Person", {}),
    ("POST", SQL, "SELECT name, number, b FROM Person ORDER BY name", {"Accept": "text/csv"}),
    ("POST", SQL, {"command": BOTH, "mode": "graph"}, {}),
    ("POST", SQL, {"command": "SELECT FROM Knows", "mode": "graph"}, {}),
    ("POST", SQL, {"command": "SELECT FROM Person WHERE name = 'Ada'", "mode": "graph"}, {}),
    ("GET", "/query/shop/sql/SELECT%20name%20FROM%20Person%20ORDER%20BY%20name/2", None, {}),
    ("GET", "/query/shop/sql/SELECT%20FROM%20Person%20WHERE%20name%3D'a%2Fb'", None, {}),
    ("GET", "/query/shop/sql/SELECT+name+FROM+Person+ORDER+BY+name", None, {}),
    ("GET", "/query/shop/sql/SELECT+1%2B2+AS+n,+'a+b%2Bc%2520'+AS+s", None, {}),
    ("POST", f"{SQL}/SELECT+1%2B2+AS+n,+'a+b%2Bc%2520'+AS+s", None, {}),
    ("POST", SQL, "SELECT 1+2 AS n, 'a+b%2Bc' AS s", {}),
    ("POST", SQL, "SELECT+'a+b%2Bc'+AS+s", FORM),
    ("GET", "/query/shop/sql/DELETE%20FROM%20Person", None, {}),
    ("POST", SQL, "SELEC FROM Person", {}),
    ("POST", SQL, "SELECT FROM Missing", {}),
    ("POST", SQL, "BACKUP DATABASE", {}),
    # Changes
    ("POST", SQL, "UPDATE Person SET x = 1 WHERE name = 'Ada'", {}),
    ("POST", SQL, "DELETE FROM Knows WHERE since = 1", {}),
    ("DELETE", "/document/shop/{Bob}", None, {}),
    ("POST", SQL, BOTH, {}),
    ("POST", SQL, "SELECT count(*) FROM Knows", {}),
    # Batches
    ("POST", "/batch/shop", {"operations": [{"type": "c", "record": {"@class": "Person", "name": "Eve"}}]}, {}),
    (
        "POST",
        "/batch/shop",
        {
            "transaction": True,
            "operations": [
                {"type": "c", "record": {"@class": "Person", "name": "Fay"}},
                {"type": "c", "record": {"@class": "Person", "name": "Gus", "born": "1990-01-02"}},
            ],
        },
        {},
    ),
    (
        "POST",
        "/batch/shop",
        {
            "operations": [
                {
                    "type": "script",
                    "language": "sql",
                    "script": f"UPDATE Person SET y = 1;\n{BOTH}",
                }
            ]
        },
        {},
    ),
    ("POST", SQL, "SELECT name, y, born FROM Person ORDER BY name", {}),
]
NO_MISTAKE = "OrientDB ignores what is most likely a mistake"
OTHER_CLASS = "the error has another class"
# Requests with different answers, and the reasons. They follow the others, on the same data.
DIFFERENT: list[tuple[str, str, Any, dict[str, str], str]] = [
    ("GET", "/document/shop/abc", None, {}, OTHER_CLASS),
    ("POST", "/document/shop", {"name": "no class"}, {}, OTHER_CLASS),
    ("POST", "/batch/shop", {"operations": []}, {}, OTHER_CLASS),
    ("POST", SQL, "", {}, OTHER_CLASS),
    ("POST", SQL, {"command": "SELECT FROM Person WHERE name = :name"}, {}, NO_MISTAKE),
    ("POST", SQL, {"command": "SELECT 1 AS one", "parameters": {"name": "Ada"}}, {}, NO_MISTAKE),
    (
        "POST",
        SQL,
        "SELECT born FROM Person",
        {"Accept": "text/csv"},
        "dates have the form of JSON",
    ),
    ("POST", SQL, "SELECT 'a+b' AS s", FORM, "a body that contains a space is not decoded, so the plus stays"),
    ("POST", SQL, "EXPLAIN SELECT FROM Person", {}, "the plan is that of Quiesce"),
    ("POST", "/command/shop/gremlin", "g.V()", {}, "only SQL is supported"),
    ("GET", f"{SQL}/SELECT%201", None, {}, "a GET must not change anything: use POST, or the path /query"),
    ("GET", "/class/shop/Person", None, {}, "not supported: `GET /database/DB` describes all classes"),
    ("GET", "/cluster/shop/person", None, {}, "not supported: use SQL"),
]
_HEAD = """\
<!-- Generated by `make docs-interop` from a run against OrientDB. -->
# HTTP requests to OrientDB and to Quiesce

`make test-interop` sends these requests to OrientDB 3.2 and to [`quiesce web`](guide/orientdb.md#http), in this order.
Ids, times, and the words of errors are not compared. `{Ada}` stands for the id of a record. `make docs-interop`
writes this page.

| request | status | Quiesce |
|---|---|---|
"""


def render_page(answers: Iterable[tuple[tuple[str, str, Any, dict[str, str]], int, int, str]]) -> str:
    """Return the page from requests, the status of OrientDB, that of Quiesce, and the reason of a difference."""
    rows = []
    for (method, path, body, headers), theirs, ours, reason in answers:
        parts = [f"{method} {path}", *(f"{name}: {value}" for name, value in headers.items())]
        if body is not None:
            parts.append(body if isinstance(body, str) else json.dumps(body, ensure_ascii=False))
        request = "<br>".join(f"`{' '.join(part.split())}`" for part in parts if part).replace("|", "\\|")
        status = "" if theirs == ours else f"{ours}: "
        rows.append(f"| {request} | {theirs} | {status}{reason or 'the same'} |\n")
    return _HEAD + "".join(rows)
