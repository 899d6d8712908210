"""The confirmation of `recover --replace` suggests an undo, but only if that undo leads to the same state."""

import json
import os
import re
import shlex
import signal
from collections.abc import Iterator
from datetime import UTC
from pathlib import Path

import pytest

from dev.harness.archiving import find_archiver
from dev.harness.cli import refused
from dev.harness.waiting import until
from quiesce.errors import ConfirmationRequired
from quiesce.rpc.conversion import to_datetime
from quiesce.time_parser import parse_time_ms
from quiesce_core.recovery.undo_ids import UNDO_LEVEL
from tests.support.e2e.shop import Shop, open_shop

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with open_shop(tmp_path) as shop, shop.cluster.client() as client:
        until(lambda: client.admin.members().proto.level.level >= UNDO_LEVEL, 30, "the cluster level has risen")
        yield shop


def find_suggested_undo(shop: Shop, *arguments: str) -> list[str]:
    """Return the arguments of the undo in the confirmation of a recovery, or an empty list."""
    answer = shop.try_run("recover", *arguments, "--database", "shop", "--replace")
    refused(answer, ConfirmationRequired)
    suggestion = re.search(r"`quiesce (undo [^`]+)`", answer.error)
    return shlex.split(suggestion[1]) if suggestion else []


@pytest.mark.long
def test_suggested_undo_leads_to_the_recovery_point(shop: Shop) -> None:
    shop.insert("a", wait=False)
    shop.run("backup", "--label", "labelled")
    time = shop.insert("b", wait=False)
    shop.run("restore-points", "create", "marked")
    assert find_suggested_undo(shop, "--at", "marked") == ["undo", "--since", "marked", "--database", "shop"]

    shop.insert("c", wait=False)
    assert "marked" in find_suggested_undo(shop, "marked")
    # Both of these can be a name or a time.
    shop.run("restore-points", "create", "2020-01-01_10-15-30")
    assert "2020-01-01_10-15-30" in find_suggested_undo(shop, "--at", "2020-01-01_10-15-30")
    time_like_name = f"{to_datetime(parse_time_ms(time)).astimezone(UTC):%d %b %Y %T.%f} UTC"
    undo = find_suggested_undo(shop, "--at", time_like_name)
    assert "--until" in undo
    shop.run(*undo, "--yes")
    assert shop.read_tags() == "ab"
    shop.run(*find_suggested_undo(shop, "labelled"), "--yes")
    assert shop.read_tags() == "a"


@pytest.mark.long
def test_no_undo_is_suggested_if_it_would_not_do(shop: Shop) -> None:
    snapshot_id = json.loads(shop.run("backup", "--output", "json").splitlines()[-1])["snapshot_id"]
    shop.insert("a", wait=False)
    assert snapshot_id in find_suggested_undo(shop, snapshot_id)
    assert not find_suggested_undo(shop, "latest", "--as", "copy")

    archiver = find_archiver(shop.cluster.coordinator)
    assert archiver is not None
    os.kill(archiver, signal.SIGSTOP)
    try:
        shop.insert("b", wait=False)
        assert not find_suggested_undo(shop, snapshot_id)
    finally:
        os.kill(archiver, signal.SIGCONT)

    shop.run("restore-points", "create", "archived")
    newest_file = max(shop.cluster.repository.rglob("*.changes"))
    shop.insert("c", wait=False)
    shop.run("restore-points", "create", "later")
    content = newest_file.read_bytes()
    newest_file.unlink()
    assert not find_suggested_undo(shop, snapshot_id)
    newest_file.write_bytes(content)

    assert find_suggested_undo(shop, snapshot_id)
    shop.run("recover", snapshot_id, "--database", "shop", "--replace", "--yes")
    assert not find_suggested_undo(shop, snapshot_id)
