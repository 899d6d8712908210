"""Loads precomputed parser tables from tables.json.gz, because lark takes a second to build them from the grammar.

dev/scripts/generate_parser.py writes that file. We avoid lark's own cache because it is a pickle in the shared
temporary directory, which would let another user run arbitrary code.
"""

import gzip
import hashlib
from importlib import resources

import lark
import msgspec

from quiesce.caching import cache_once

TABLES_FILE = "tables.json.gz"
_GRAMMAR_FILE = "grammar.lark"
_OPTIONS = {"parser": "lalr", "lexer": "contextual", "maybe_placeholders": False}


@cache_once()
def get_parser() -> lark.Lark:
    """Return the parser. It is created on the first call."""
    return load_parser() or build_parser()


def is_parser_loaded() -> bool:
    """Return whether `get_parser` returns at once. Loading takes too long for an event loop."""
    return get_parser.cache_info().currsize > 0


def build_parser() -> lark.Lark:
    """Compute the parser from the grammar."""
    return lark.Lark(_read_file(_GRAMMAR_FILE).decode(), **_OPTIONS)


def load_parser() -> lark.Lark | None:
    """Load the parser from the shipped tables. Return None if they were built for another grammar or lark version."""
    tables = msgspec.json.decode(gzip.decompress(_read_file(TABLES_FILE)))
    if tables["fingerprint"] != compute_fingerprint():
        return None
    # JSON object keys are strings, so convert the rule and state numbers back to integers.
    automaton = tables["data"]["parser"]["parser"]
    automaton["states"] = {int(number): actions for number, actions in automaton["states"].items()}
    tables["memo"] = {int(number): definition for number, definition in tables["memo"].items()}
    return lark.Lark.load(tables)


def compute_fingerprint() -> str:
    """Return a hash of everything that the tables depend on."""
    return hashlib.sha256(f"{lark.__version__} {_OPTIONS}".encode() + _read_file(_GRAMMAR_FILE)).hexdigest()


def _read_file(name: str) -> bytes:
    return resources.files(__package__).joinpath(name).read_bytes()
