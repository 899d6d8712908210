"""Applies logs to new stores, and prints the results. Each version runs this file with its own `quiesce_node`."""

import json
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.store.engine import FAMILIES

# Above all keys. This file imports only names that each version has.
_KEYS_END = b"\xff" * 18


@dataclass(frozen=True, slots=True)
class Entry:
    index: int
    term: int
    data: bytes


def results(entries: list[Entry]) -> dict[str, object]:
    """Return the outcome of each entry, and all keys and values of the store after the last one."""
    with tempfile.TemporaryDirectory() as directory:
        state = ReplicatedState(Path(directory), 1, hooks=OFFLINE_HOOKS)
        outcomes = [
            [outcome.SerializeToString(deterministic=True).hex() for _, outcome in state.apply([entry])]
            for entry in entries
        ]
        rows = {
            f"{family} {key.hex()}": value.hex()
            for family in FAMILIES
            for key, value in state.store.engine.scan(family, b"", _KEYS_END)
        }
        state.close()
        return {"outcomes": outcomes, "rows": rows}


def main(logs: TextIO) -> None:
    """Read one log for each line: a list of entries, each as hexadecimal digits."""
    for line in logs:
        entries = [Entry(index, 1, bytes.fromhex(data)) for index, data in enumerate(json.loads(line), 1)]
        print(json.dumps(results(entries)), flush=True)


if __name__ == "__main__":
    main(sys.stdin)
