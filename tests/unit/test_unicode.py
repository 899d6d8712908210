"""Apply, restore, check and the client's comparison of names do not depend on the version of Python."""

import ast
import hashlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import quiesce.client
import quiesce.sql
import quiesce_cli.web
import quiesce_core.orientdb
import quiesce_core.records
from dev.harness.paths import ROOT, locate_module
from quiesce import unicode, unicode_tables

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


@pytest.mark.extended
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


@pytest.mark.extended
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


def test_names_that_differ_in_a_later_unicode_version_do_not_collide():
    """In Unicode 16 the last character is a letter. So the sigma does not end the word, and becomes σ."""
    assert unicode.to_lower_case("AΣ\ua7cd") != unicode.to_lower_case("aς\ua7cd")
