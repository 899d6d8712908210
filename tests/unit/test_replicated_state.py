"""The format page classifies all replicated state. New state fails here until it has a row."""

import re

from dev.harness.paths import ROOT
from quiesce.v1.databases_pb2 import Database
from quiesce_core.snapshot.omissions import NEVER_INCLUDED
from quiesce_node.store import engine, keys
from quiesce_node.store.metadata import StoreState
from tests.support.coordinator.documents import find_document_classes


def documented_rows() -> list[list[str]]:
    page = (ROOT / "docs/formats/snapshot.md").read_text()
    section = page.split("## Replicated state\n")[1].split("\n## ")[0]
    return [line.strip("|").split("|") for line in section.splitlines() if line.startswith("|")][2:]


def names_in_code() -> set[str]:
    return {
        *(name for name, value in vars(engine).items() if isinstance(value, str) and value in engine.FAMILIES),
        *(name for name, value in vars(keys).items() if isinstance(value, bytes)),
        *(f"StoreState.{name}" for name in StoreState.__struct_fields__),
        *(f"Database.{field.name}" for field in Database.DESCRIPTOR.fields),
        *(f"system.{name}" for name in find_document_classes()),
    }


def test_all_replicated_state_is_classified() -> None:
    documented = {name for _, names, _ in documented_rows() for name in re.findall(r"`([\w.]+)`", names)}
    assert documented == names_in_code(), "update the table in docs/formats/snapshot.md, section Replicated state"


def test_the_restore_names_each_item_that_is_left_out() -> None:
    results = [result.strip() for _, _, result in documented_rows()]
    assert all(result.startswith(("in the snapshot", "follows from", "left out")) for result in results)
    assert set(re.findall(r"left out: `(\w+)`", "\n".join(results))) == NEVER_INCLUDED.keys()
