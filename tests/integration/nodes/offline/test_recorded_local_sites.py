"""The recordings in tests/compat/upgrade/local_sites open whole. If a format changes, add a reader for the old one."""

import json
import shutil
from contextlib import closing

import msgspec
import pytest

from quiesce.errors import AmbiguousLabel
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.text import DAY_MS
from quiesce_cli.terminal.main import run
from quiesce_core.repository import open_repository
from quiesce_core.repository.name_uses import list_name_uses
from quiesce_core.repository.snapshots.names import find_snapshot
from tests.compat.upgrade.local_sites import LOCAL_SITES
from tests.compat.upgrade.site_files import EXPECTED_FILE, assert_preserved
from tests.support.nodes.accounts import read_accounts
from tests.support.nodes.entries import Replica

pytestmark = pytest.mark.extended


@pytest.fixture(params=sorted(path.name for path in LOCAL_SITES.glob("*.tar.xz")))
def expected(request, tmp_path, monkeypatch):
    shutil.unpack_archive(LOCAL_SITES / request.param, tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return json.loads((tmp_path / EXPECTED_FILE).read_text())


def check_and_restore(repository):
    """Read every object, and restore the end of the archive. Return the directory of the new node."""
    data = repository.with_name("restored")
    assert run(["repository", "check", str(repository), "--read-data=100%"]) == 0
    assert run(["restore", "--at=end", f"--repository={repository}", f"--data={data}", "--nodes=1"]) == 0
    return data / "node-1"


def test_accounts_key_opens_the_users_of_the_snapshot_and_the_archive(expected, tmp_path):
    node = check_and_restore(tmp_path / "repository")
    accounts = {name: Account.FromString(bytes.fromhex(stored)) for name, stored in expected["accounts"].items()}
    assert read_accounts(node) == accounts


def test_names_and_keep_for_keep_their_meaning(expected, tmp_path):
    repository = open_repository(tmp_path / "repository")
    for name, uses in expected["names"].items():
        assert_preserved(json.loads(msgspec.json.encode(list_name_uses(repository, name))), uses)
    # The other snapshot with this label was deleted.
    with pytest.raises(AmbiguousLabel):
        find_snapshot(repository, "repeated")
    assert repository.read_manifest(expected["kept_id"]).keep_for_ms == 30 * DAY_MS


def test_snapshot_during_a_build_keeps_its_key_owners(expected, tmp_path):
    replica = Replica(check_and_restore(tmp_path / "index-build"))
    with closing(replica.state):
        assert [[key.decode(), *rid] for key, *rid in replica.read_index("A.k")] == expected["owners"]
