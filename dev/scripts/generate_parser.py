"""Writes the tables of the SQL parser, if the grammar or the version of lark has changed. `--check` only reports it."""

import gzip
import io
import json
import pickle
import sys
from pathlib import Path

from quiesce.sql.parsing import tables

PATH = Path(tables.__file__).with_name(tables.TABLES_FILE)


def render_tables() -> str:
    """Return what lark would pickle, as JSON. Unlike a pickle, JSON runs no code when it is loaded."""
    saved = io.BytesIO()
    tables.build_parser().save(saved)
    content = {"fingerprint": tables.compute_fingerprint(), **pickle.loads(saved.getvalue())}  # noqa: S301
    return json.dumps(content, separators=(",", ":")) + "\n"


def main() -> None:
    # lark numbers the states differently in each run, so the text cannot be compared. A test compares the automata.
    if PATH.exists() and tables.load_parser() is not None:
        return
    if sys.argv[1:] == ["--check"]:
        sys.exit(f"{PATH} is stale; run `make generate`")
    PATH.write_bytes(gzip.compress(render_tables().encode(), mtime=0))


if __name__ == "__main__":
    main()
