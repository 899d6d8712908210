"""Apply, restore, check and the client's comparison of names do not depend on the version of Python."""

import ast
import base64
import datetime as dt
import hashlib
import itertools
import re
import sys
import unicodedata
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import quiesce.client
import quiesce.sql
import quiesce_cli.web
import quiesce_core.orientdb
import quiesce_core.records
from dev.harness.paths import ROOT, locate_module
from quiesce import unicode, unicode_tables
from quiesce.indexing import InvalidKeyValue, KeyField, encode_value
from quiesce.v1.databases_pb2 import ClassDefinition
from quiesce_core.schema import constraints
from tests.support.sampling import examples

same_unicode = pytest.mark.skipif(
    unicodedata.unidata_version != unicode_tables.UNICODE_VERSION, reason="the reference is Python 3.11"
)

CASE_METHODS = {"lower", "casefold"}
TABLE_METHODS = CASE_METHODS | {
    "upper", "title", "capitalize", "swapcase", "isalnum", "isalpha", "isdecimal", "isdigit", "isidentifier", "islower",
    "isnumeric", "isprintable", "isspace", "istitle", "isupper", "splitlines", "strptime", "IGNORECASE", "I",
}  # fmt: skip
# Without arguments, these look for white space.
SPACE_METHODS = {"strip", "lstrip", "rstrip", "split", "rsplit"}
# Modules that apply, restore and check import, and why they may use the tables of the interpreter.
EXEMPT = {
    "client/quiesce/unicode.py": "only for ASCII",
    "client/quiesce/errors/base.py": "only for the names and docstrings of its classes",
    "client/quiesce/reasons/declaration.py": "only for the names of errors",
    "client/quiesce/text.py": "apply only formats numbers and times with it",
    "client/quiesce/audit.py": "apply only hashes entries with it",
    "core/quiesce_core/base/event_log.py": "only for log messages, which are not replicated",
    "core/quiesce_core/daemon/process_pool.py": "only to run the tasks of a restore, whose own modules are checked",
    "core/quiesce_core/snapshot/pages.py": "only for the text of an error about a damaged object",
    "core/quiesce_core/snapshot/containers.py": "only for bytes",
    "client/quiesce/records/types.py": "apply only takes constants from it",
    "nodes/quiesce_node/store/__init__.py": "only for the names of its attributes",
    "nodes/quiesce_node/store/rocksdb_files.py": "only for bytes",
    "nodes/quiesce_node/store/engine.py": "only for the errors of RocksDB, which stop one node",
    "nodes/quiesce_node/state/replicated_state.py": "only for the names of its own directories",
}
# Modules of the client whose texts are no names and no values: bytes, keywords, HTTP headers, error messages.
EXEMPT_IN_CLIENT = {
    "orientdb/json_text.py",
    "orientdb/reader.py",
    "parsing/console_statements.py",
    "web/origins.py",
    "web/server.py",
}


def replicated_modules() -> dict[str, ast.Module]:
    """Return the modules of the state machine and the store, and all that they import."""
    waiting = [*ROOT.glob("nodes/quiesce_node/state/*.py"), *ROOT.glob("nodes/quiesce_node/store/*.py")]
    modules = {
        "nodes/quiesce_node/offline/check_content.py": parse(ROOT / "nodes/quiesce_node/offline/check_content.py")
    }
    while waiting:
        path = waiting.pop()
        name = str(path.relative_to(ROOT))
        if (
            name in modules
            or name in EXEMPT
            or name.startswith(("client/quiesce/v1/", "client/quiesce/internal/"))
            or not path.exists()
        ):
            continue
        modules[name] = parse(path)
        for node in ast.walk(modules[name]):
            if isinstance(node, ast.ImportFrom) and node.module:
                package = ROOT / locate_module(node.module)
                waiting += [package.with_suffix(".py"), *(package / f"{alias.name}.py" for alias in node.names)]
    return modules


def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def table_uses(tree: ast.Module) -> Iterator[ast.AST]:
    """Yield the expressions whose result can depend on a Unicode table of the interpreter."""
    guarded = {
        id(part)
        for node in ast.walk(tree)
        if isinstance(node, ast.BoolOp) and ast.unparse(node.values[0]).endswith(".isascii()")
        for part in ast.walk(node)
    }
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name) if name in TABLE_METHODS and id(node) not in guarded:
                yield node
            case ast.Call(func=ast.Attribute(attr=name), args=[] | [ast.Constant(None), *_]) if name in SPACE_METHODS:
                yield node
            case ast.Name(id="repr" | "unicodedata") | ast.alias(name="unicodedata"):
                yield node
            case ast.FormattedValue(conversion=conversion) if conversion == ord("r"):
                yield node
            case ast.Constant(str(text)) if re.search(r"\\[wWdDsSbB]|\(\?[a-z]*i", text):
                yield node


def test_apply_restore_and_check_use_no_table_of_the_interpreter():
    modules = replicated_modules()
    assert {
        "client/quiesce/indexing.py",
        "core/quiesce_core/schema/constraints.py",
        "client/quiesce/addresses.py",
    } <= modules.keys()
    uses = [f"{name}:{node.lineno}: {ast.unparse(node)}" for name, tree in modules.items() for node in table_uses(tree)]
    assert not uses, "use quiesce.unicode"


@pytest.mark.parametrize(
    "code", ["a.casefold()", "map(str.lower, a)", "a.strip()", "a.split(None, 1)", "f'{a!r}'", r"r'#\d+'", "re.I"]
)
def test_static_check_finds_table_use(code):
    assert list(table_uses(ast.parse(code)))


def test_client_compares_names_and_values_with_the_tables_of_the_nodes():
    uses = [
        f"{path}:{node.lineno}"
        for package in (quiesce.client, quiesce.sql, quiesce_core.orientdb, quiesce_core.records, quiesce_cli.web)
        for path in Path(package.__path__[0]).rglob("*.py")
        if f"{path.parent.name}/{path.name}" not in EXEMPT_IN_CLIENT
        for node in ast.walk(parse(path))
        if isinstance(node, ast.Attribute) and node.attr in CASE_METHODS
    ]
    assert not uses, "use quiesce.unicode.to_lower_case"


def test_native_code_uses_no_table_of_the_compiler():
    methods = re.compile(
        r"\b(to_(lower|upper)case|is_(alphabetic|alphanumeric|control|lowercase|numeric|uppercase|whitespace)"
        r"|split_whitespace|escape_debug)\b|\.trim(_start|_end)?\(|:#?\?\}"
    )
    sources = (ROOT / "core" / "native" / "src").rglob("*.rs")
    assert not [line for path in sources for line in path.read_text().splitlines() if methods.search(line)]


def test_tables_never_change():
    tables = [value.split() for name, value in sorted(vars(unicode_tables).items()) if name.isupper()]
    assert hashlib.sha256(str(tables).encode()).hexdigest()[:16] == "109329857e6eb259"


@same_unicode
@pytest.mark.extended
def test_every_character_is_treated_as_in_python_3_11():
    characters = "".join(map(chr, range(sys.maxunicode + 1)))
    assert unicode.fold_case(characters) == characters.casefold()
    assert unicode.to_upper_case(characters) == characters.upper()
    assert unicode.to_lower_case(characters.replace("Σ", "")) == characters.replace("Σ", "").lower()
    assert unicode.split_at_spaces(characters) == characters.split()
    assert unicode.to_ascii_digits(characters) == re.sub(r"\d", lambda digit: str(int(digit[0])), characters)
    assert unicode.is_printable("".join(filter(str.isprintable, characters)))
    edges = [pair for pair in itertools.pairwise(characters) if pair[0].isprintable() != pair[1].isprintable()]
    assert all(unicode.is_printable(character) == character.isprintable() for pair in edges for character in pair)


@same_unicode
@given(st.text("ΣΣaΑ1 .'\u0301ʰİ"))
def test_sigma_at_the_end_of_a_word(text):
    assert unicode.to_lower_case(text) == text.lower()


def test_names_that_differ_in_a_later_unicode_version_do_not_collide():
    """In Unicode 16 the last character is a letter. So the sigma does not end the word, and becomes σ."""
    assert unicode.to_lower_case("AΣ\ua7cd") != unicode.to_lower_case("aς\ua7cd")


@same_unicode
@given(st.recursive(st.text() | st.text("\\xu0a7'\"é\xa0\U0001fae8\U0001f600"), st.lists), st.integers(2, 60))
@settings(max_examples=examples(200))
def test_short_repr(value, length):
    text = repr(value)
    assert unicode.format_short_repr(value, length) == (text if len(text) <= length else text[: length - 1] + "…")


def read_bound(type_name: str, text: str) -> Decimal | None:
    definition = ClassDefinition(name="A", properties=[{"name": "a", "type": type_name, "min": text}])
    [constraint] = constraints.compile_constraints([definition])
    return constraint.min


def numbers(*usual: str) -> st.SearchStrategy[str]:
    return st.sampled_from(usual) | st.sampled_from(usual) | st.text("01236 ٣\U00011f53", max_size=2)


DATES = st.tuples(
    st.sampled_from(["2026-", "2024-", "0000-", "٢٠٢٦-", "26-"]), numbers("2", "02", "12"), st.just("-"),
    numbers("1", " 1", "29", "1٣", "31"), st.sampled_from([" ", "\u2003\t", "T"]), numbers("0", "23", "24", "٣"),
    st.just(":"), numbers("5", "59"), st.just(":"), numbers("0", "59", "60", "61"), st.just(":"),
    numbers("5", "999", "123456", "1234567"),
).flatmap(lambda parts: st.sampled_from([4, 10, 11, 12]).map(lambda count: "".join(parts[:count])))  # fmt: skip


@same_unicode
@given(DATES)
@example("2026-12-31 23:59:59:5")
def test_dates_are_read_as_by_python_3_11(text):
    expected = None
    for form in ("%Y-%m-%d %H:%M:%S:%f", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d"):
        try:
            expected = round(dt.datetime.strptime(text, form).replace(tzinfo=dt.UTC).timestamp() * 1000)
        except ValueError:
            continue
    assert read_bound("DATETIME", text) == expected


@same_unicode
@given(st.text("1٣\U00011f53._e- \u2003\x1c", max_size=5))
def test_bounds_are_read_as_by_python_3_11(text):
    try:
        expected = Decimal(text)
    except InvalidOperation:
        expected = None
    assert read_bound("DECIMAL", text) == expected


@same_unicode
def test_base64_is_read_as_by_python_3_11():
    texts = ["".join(text) for length in range(10) for text in itertools.product("B=", repeat=length)]
    for text in (*texts, "BBBB\n", "BB B", "BBBé", "+/+/"):
        try:
            expected = b"\x02" + base64.b64decode(text, validate=True).replace(b"\x00", b"\x00\xff") + b"\x00\x00"
        except ValueError:
            with pytest.raises(InvalidKeyValue):
                encode_value(KeyField("BINARY"), text)
        else:
            assert encode_value(KeyField("BINARY"), text) == expected
