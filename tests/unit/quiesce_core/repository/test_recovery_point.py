"""The reader of recovery points: what it returns, and how many requests and bytes it needs.

points.py has the helpers that give a test a real repository with a snapshot of given documents.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quiesce.errors import UnknownDatabase
from tests.unit.quiesce_core.repository.points import build_point


def test_database_has_its_definition_pages_and_records(tmp_path: Path) -> None:
    orders = [{"n": number} for number in range(2100)]
    point = build_point(tmp_path, {"shop": {"Order": orders, "Item": [{"n": -1}]}, "empty": {}})
    shop = point.open_database("shop")
    assert shop.definition.id == 1
    assert shop.definition.allocation.next_cluster == 8
    assert [(cluster.records, cluster.next_position) for cluster in shop.definition.clusters[6:]] == [
        (2100, 2100),
        (1, 1),
    ]
    pages = shop.list_pages()
    assert [(page.cluster, page.page, page.records) for page in pages] == [
        (6, 0, 1024),
        (6, 1, 1024),
        (6, 2, 52),
        (7, 0, 1),
    ]
    numbers = [json.loads(record.body)["n"] for records in shop.read_pages(pages[:1:-1]) for record in records]
    assert numbers == [-1, *range(2048, 2100)]
    records = shop.get_records([(7, 0), (6, 2100), (6, 1024), (9, 0), (-1, 0), (6, -2), (6, 5)])
    assert [json.loads(record.body)["n"] for record in records] == [-1, 1024, 5]
    assert not point.open_database("empty").list_pages()
    with pytest.raises(UnknownDatabase):
        point.open_database("other")
