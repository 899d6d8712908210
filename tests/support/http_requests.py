"""Generates HTTP requests for every route of `quiesce web`. The routes come from the server's own tables."""

import json
from typing import NamedTuple
from urllib.parse import quote

from hypothesis import strategies as st

from quiesce_cli.web import server
from quiesce_cli.web.status import StatusPage


class HttpRequest(NamedTuple):
    """The values of headers are bytes, as texts in Latin-1."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes


def list_routes() -> list[tuple[str, str]]:
    """Return the method and the beginning of the path of each route."""
    tables = (server.LOG_IN_FORM_ROUTES, server.SERVER_ROUTES, server.DATABASE_ROUTES)
    return [
        *(route for table in tables for route in table),
        *((method, f"status/{name}") for method, name in StatusPage("", "").routes),
        *((method, "status/session") for method in ("GET", "POST", "DELETE")),
        *(("GET", path) for path in (*server.STATIC_RESPONSES, "disconnect", "studio", "")),
    ]


# Names that mean something to OrientDB, to the record format, or to JavaScript.
FIELD_NAMES = st.sampled_from(
    [
        *(
            "@class",
            "@rid",
            "@version",
            "@type",
            "@fieldTypes",
            "@edges",
            "@this",
            "@",
            "",
            ">",
            "a`b",
            "a=b,c",
            "name",
        ),
        *(
            "out",
            "in",
            "out_",
            "in_E",
            "out_'",
            "__proto__",
            "constructor",
            "toString",
            "length",
            "key",
            "ref",
            "value",
        ),
    ]
) | st.text(max_size=3)
_NUMBERS = ("0", "-1", "1e999", "1e-99999999999999999999", "9" * 20, "9" * 5_000, "0." + "1" * 50)
_RIDS = ("#6:0", "6:0", "#-1:-2", "#99999:0", "#9999999999:0", f"#6:{'9' * 19}", f"#6:{'9' * 5_000}", "#6", "#²:٣")
_STATEMENTS = (
    *(
        "SELECT FROM P",
        "SELECT ? AS ``",
        "SELECT :name",
        "SELECT expand(?)",
        "EXPLAIN SELECT FROM P",
        "TRAVERSE * FROM P",
    ),
    *(
        "INSERT INTO P CONTENT ?",
        "UPDATE P SET a = ? LIMIT 1",
        "SELECT ?.asDatetime(), ? + ?",
        "BEGIN; COMMIT",
        ";",
        "--",
    ),
    *("SELECT FROM ?", "SELECT FROM #9999999999:0", "SELECT ?.name", "SELECT 1 LIMIT ?", "LIST CLASSES"),
)
TEXTS = st.one_of(
    st.sampled_from(
        ["", "P", "d", "sql", "..", "/", "\0", "\r\nX: 1", "²", "٣", "*:0", "latest", "America", "a" * 5_000]
    ),
    st.sampled_from(
        ["a=t", "a=c,name=x", "value=b", "[", "2020-13-45", "__proto__", "constructor", "graph", "partial"]
    ),
    st.sampled_from(_NUMBERS + _RIDS + _STATEMENTS),
    st.text(max_size=8),
)


def _format_object(pairs: list[tuple[str, str]]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{value}" for name, value in pairs) + "}"


def _format_list(items: list[str]) -> str:
    return f"[{','.join(items)}]"


# JSON as text, because Python would not write all that clients can.
_JSON_TEXTS = TEXTS.map(json.dumps)
_DEEP_LISTS = st.sampled_from([150, 600, 950, 20_000]).map(lambda depth: "[" * depth + "]" * depth)
JSON_VALUES = st.recursive(
    _JSON_TEXTS | st.sampled_from([*_NUMBERS, "null", "true", "NaN", '"\\ud800"']) | _DEEP_LISTS,
    lambda values: (
        st.lists(values, max_size=3).map(_format_list)
        | st.lists(st.tuples(FIELD_NAMES, values), max_size=3).map(_format_object)
    ),
    max_leaves=4,
)


def _build_objects(**fields: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Return objects that mostly have the given fields with fitting values, so that they pass the first checks."""
    pairs = [
        st.tuples(st.just(name), st.integers(0, 7).flatmap(lambda n, fit=fit: JSON_VALUES if n == 7 else fit))
        for name, fit in fields.items()
    ]
    others = st.lists(st.tuples(FIELD_NAMES, JSON_VALUES), max_size=2)
    return st.builds(lambda known, more: _format_object([*known, *more]), st.tuples(*pairs), others)


DOCUMENTS = _build_objects(**{"@class": st.just('"P"')})
_COMMANDS = st.sampled_from(_STATEMENTS).map(json.dumps)
_PARAMETERS = st.lists(JSON_VALUES, min_size=1, max_size=1).map(_format_list) | _build_objects(name=JSON_VALUES)
_OPERATIONS = _build_objects(
    type=st.sampled_from(['"c"', '"u"', '"d"', '"cmd"', '"script"']),
    record=DOCUMENTS | _build_objects(**{"@rid": st.sampled_from(_RIDS).map(json.dumps)}),
    command=_COMMANDS,
    script=_COMMANDS,
    parameters=_PARAMETERS | st.just("null"),
)
_BODIES_BY_ROUTE = {
    "document": DOCUMENTS,
    "command": _build_objects(command=_COMMANDS, parameters=_PARAMETERS, mode=_JSON_TEXTS),
    "batch": _build_objects(
        operations=st.lists(_OPERATIONS, max_size=2).map(_format_list), transaction=st.sampled_from(["true", "false"])
    ),
    "status/session": _build_objects(user=_JSON_TEXTS, password=_JSON_TEXTS),
}
_HEADER_NAMES = (
    *("If-Match", "If-None-Match", "Accept", "Accept-Encoding", "Content-Type", "Content-Encoding", "Range"),
    *("X-Forwarded-For", "X-Requested-With", "Cookie", "Authorization", "Host", "Origin", "Sec-Fetch-Site"),
)
_HEADER_VALUES = (
    TEXTS.map(lambda text: text.encode().decode("latin-1"))
    | st.sampled_from(
        ["text/csv", "gzip", "Basic é", "Basic AA==", "Basic w6k6AA==", "[::1", "localhost:x", 'a="\\', "\xb2"]
    )
).map(lambda text: "".join(character for character in text if character >= " " and character != "\x7f").strip())
_PATH_PARTS = TEXTS.map(lambda text: quote(text, safe="")) | st.sampled_from(["%", "%ff", "%ed%a0%80"])
_SOURCE_SUFFIXES = st.builds(
    "@{}{}@{}".format, st.sampled_from(["", "at:"]), st.just("latest") | _PATH_PARTS, st.just("default") | _PATH_PARTS
)


@st.composite
def generate_requests(draw: st.DrawFn, route: tuple[str, str], database: str) -> HttpRequest:
    """Return a request for a route. Most of its parts are valid, so that the odd ones get far."""
    method, name = route

    def mostly(usual: st.SearchStrategy[str], odd: st.SearchStrategy[str]) -> str:
        return draw(odd if draw(st.integers(0, 4)) == 4 else usual)

    parts = [name]
    if route in server.SERVER_ROUTES:
        # The other routes need the database.
        parts.append(f"other{draw(_PATH_PARTS)}")
    elif draw(st.integers(0, 9)) < (9 if route in server.DATABASE_ROUTES or name.startswith("status/") else 2):
        suffix = mostly(st.just(""), _SOURCE_SUFFIXES) if name.startswith("status/") else ""
        second = "sql" if name in ("query", "command") else "6:0" if name == "document" else ""
        parts += [mostly(st.just(database), _PATH_PARTS) + suffix, mostly(st.just(second), _PATH_PARTS)]
        parts += draw(st.lists(_PATH_PARTS, max_size=3 if second == "sql" else 1))
    parts = parts[:1] if name == "status/session" else parts
    options = draw(st.dictionaries(st.sampled_from(["zone", "repository", "updateMode"]), _PATH_PARTS, max_size=2))
    query = "?" + "&".join(f"{key}={value}" for key, value in options.items()) if options else ""
    headers = draw(st.dictionaries(st.sampled_from(_HEADER_NAMES), _HEADER_VALUES, max_size=1))
    body = b""
    if method in ("POST", "PUT", "PATCH"):
        usual = _BODIES_BY_ROUTE.get(name, _build_objects(command=_COMMANDS))
        body = mostly(usual, JSON_VALUES | TEXTS).encode()
        # A byte that is not UTF-8, also inside a text.
        if body and draw(st.integers(0, 9)) == 9:
            offset = draw(st.integers(0, len(body) - 1))
            body = body[:offset] + b"\xff" + body[offset:]
    return HttpRequest(method, "/" + "/".join(parts) + query, headers, body)
