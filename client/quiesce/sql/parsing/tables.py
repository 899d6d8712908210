"""Loads the parser from tables.json.gz, because lark needs a second to compute these tables from the grammar.

dev/scripts/generate_parser.py writes that file. lark's own cache is a pickle in the shared temporary directory, so
another user could run code through it.
"""

from __future__ import annotations

import gzip
import hashlib
from functools import cache
from importlib import resources

import lark
import msgspec

TABLES_FILE = "tables.json.gz"
_GRAMMAR_FILE = "grammar.lark"
_OPTIONS = {"parser": "lalr", "lexer": "contextual", "maybe_placeholders": False}


@cache
def get_parser() -> lark.Lark:
    """Return the parser. It is created on the first call."""
    return load_parser() or build_parser()


def build_parser() -> lark.Lark:
    """Compute the parser from the grammar."""
    return lark.Lark(_read_file(_GRAMMAR_FILE).decode(), **_OPTIONS)


def load_parser() -> lark.Lark | None:
    """Return the parser of the shipped tables. None: they are for another grammar, or another version of lark."""
    tables = msgspec.json.decode(gzip.decompress(_read_file(TABLES_FILE)))
    if tables["fingerprint"] != compute_fingerprint():
        return None
    # JSON has turned the numbers of rules and states into strings.
    automaton = tables["data"]["parser"]["parser"]
    automaton["states"] = {int(number): actions for number, actions in automaton["states"].items()}
    tables["memo"] = {int(number): definition for number, definition in tables["memo"].items()}
    return lark.Lark.load(tables)


def compute_fingerprint() -> str:
    """Return a hash of all that the tables depend on."""
    return hashlib.sha256(f"{lark.__version__} {_OPTIONS}".encode() + _read_file(_GRAMMAR_FILE)).hexdigest()


def _read_file(name: str) -> bytes:
    return resources.files(__package__).joinpath(name).read_bytes()
