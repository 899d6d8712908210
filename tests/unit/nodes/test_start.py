from dataclasses import replace
from pathlib import Path

import pytest
import structlog

from quiesce.errors import DirectoryNotEmpty, DiskFailed, InvalidConfiguration, LogRolledBack, NodeRemoved
from quiesce_core.daemon.process import LogRateLimit
from quiesce_node.config import parse_node_config
from quiesce_node.data_directory import DataDirectory, read_identity
from quiesce_node.membership.bootstrap import confirm_identity, create_initial_member
from quiesce_node.raft import disk
from quiesce_node.raft.startup import recover_log

MEMBERS = "1=a:1,2=b:2,3=c:3"


@pytest.fixture
def data(tmp_path):
    data = DataDirectory(tmp_path / "data")
    data.lock()
    yield data
    data.unlock()


def config(data, **more):
    return parse_node_config({"node_id": 2, "data": data.path, "members": MEMBERS, "cluster_name": "x", **more})


def test_new_node_writes_log_with_voters_and_identity(data):
    identity = create_initial_member(config(data), data)
    assert read_identity(data.path) == identity
    assert sorted(recover_log(data.raft).log.state.voters) == [1, 2, 3]
    with pytest.raises(DirectoryNotEmpty):
        create_initial_member(config(data), data)


def test_bootstrap_restarts_after_crash_before_identity(data):
    create_initial_member(config(data), data)
    (data.path / "identity.json").unlink()
    (data.path / "bootstrap.unfinished").touch()
    assert create_initial_member(config(data), data).node_id == 2


def test_restarted_initialization_removes_identity(data):
    create_initial_member(config(data), data)
    (data.path / "bootstrap.unfinished").touch()
    data.begin_initialization()
    assert read_identity(data.path) is None


@pytest.mark.parametrize("missing", ["members", "cluster_name"])
def test_new_node_requires_members_and_cluster_name(data, missing):
    with pytest.raises(InvalidConfiguration, match=missing):
        create_initial_member(config(data, **{missing: None}), data)
    assert [entry.name for entry in data.path.iterdir()] == ["lock"]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"node_id": 3}, "node_id"),
        ({"cluster_name": "y"}, "has not started yet"),
        ({"cluster_name": "y", "members": "1=d:1,2=b:2,3=c:3"}, "different addresses"),
    ],
)
def test_directory_keeps_its_identity(data, change, words):
    found = create_initial_member(config(data), data)
    with pytest.raises(InvalidConfiguration, match=words):
        confirm_identity(config(data, **change), data, found)
    assert read_identity(data.path) == found


def test_cluster_id_is_random_and_name_is_configured(data):
    identity = create_initial_member(config(data, members="2=b:2"), data)
    assert identity.cluster_name == "x"
    assert len(identity.cluster_id) == 32


@pytest.mark.parametrize("name", ["x", "quiesce-compose", None])
def test_node_restarts_with_any_configured_name(data, name):
    identity = create_initial_member(config(data, members="2=b:2"), data)
    assert confirm_identity(config(data, cluster_id=name), data, identity) == identity


def test_identity_check_ignores_configured_members(data):
    found = create_initial_member(config(data), data)
    assert found.configured == found.members
    for members in (None, "1=d:1,2=e:2,3=c:3", "2=b:2"):
        assert confirm_identity(config(data, members=members, cluster_id=None), data, found) == found


def test_a_removed_node_stays_removed(data):
    found = replace(create_initial_member(config(data), data), removed=True)
    with pytest.raises(NodeRemoved, match="Node 2 was removed"):
        confirm_identity(config(data), data, found)


def test_at_most_seven_initial_members(data):
    many = ",".join(f"{node}=a:{node}" for node in range(1, 9))
    with pytest.raises(InvalidConfiguration, match="the limit is 7 voting nodes"):
        create_initial_member(config(data, members=many), data)


def test_repeated_log_line_is_suppressed_and_counted():
    time = [0.0]
    limit = LogRateLimit(lambda: time[0], burst=2, interval_s=10)
    passed = []

    def say(event):
        try:
            passed.append(limit(None, "info", {"event": event}))
        except structlog.DropEvent:
            return False
        return True

    assert [say("same") for _ in range(5)] == [True, True, False, False, False]
    assert say("other")
    time[0] = 10
    assert say("same")
    assert passed[-1] == {"event": "same", "held_back": 3}
    assert say("same")
    assert not say("same")


FOUND = LogRolledBack(node_id=3, last=7, acknowledged=19, leader_id=1)


@pytest.fixture
def ended(monkeypatch: pytest.MonkeyPatch) -> list[BaseException]:
    errors: list[BaseException] = []
    monkeypatch.setattr(disk, "exit_with_error", errors.append)
    return errors


def test_rollback_marker_is_detected_at_every_start(tmp_path: Path, ended: list[BaseException]) -> None:
    disk.check_not_rolled_back(tmp_path)
    disk.mark_rollback_and_exit(tmp_path, FOUND)
    assert ended == [FOUND]
    for _ in range(2):
        with pytest.raises(LogRolledBack) as again:
            disk.check_not_rolled_back(tmp_path)
        assert str(again.value) == str(FOUND)


def test_damaged_rollback_marker_still_prevents_start(tmp_path: Path, ended: list[BaseException]) -> None:
    disk.mark_rollback_and_exit(tmp_path, FOUND)
    (tmp_path / "rolled-back").write_bytes(b"{")
    with pytest.raises(LogRolledBack):
        disk.check_not_rolled_back(tmp_path)


def test_other_errors_write_no_rollback_marker(tmp_path: Path, ended: list[BaseException]) -> None:
    failed = DiskFailed(operation="write", path=tmp_path, detail="EIO")
    disk.mark_rollback_and_exit(tmp_path, failed)
    assert ended == [failed]
    disk.check_not_rolled_back(tmp_path)


def test_process_exits_if_rollback_marker_cannot_be_written(tmp_path: Path, ended: list[BaseException]) -> None:
    with pytest.raises(DiskFailed, match="No such file"):
        disk.mark_rollback_and_exit(tmp_path / "gone", FOUND)
    assert ended == [FOUND]
