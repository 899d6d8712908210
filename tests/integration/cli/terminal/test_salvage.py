"""`quiesce nodes salvage`: its output, confirmation prompt and safety checks."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from quiesce.errors import ClusterAlive, ConfirmationRequired, DirectoryInUse, FileUnusable, Unavailable
from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_cli.terminal.commands.cluster.salvage import salvage_data
from quiesce_cli.terminal.output import Output
from quiesce_node.data_directory import DataDirectory, read_identity
from tests.support.nodes.directories import make_survivor_node, read_tree
from tests.support.nodes.entries import adopt, command, new_database


@pytest.fixture
def old(tmp_path: Path) -> Path:
    return make_survivor_node(tmp_path / "old", [new_database()], [new_database("b")], committed=1, applied=1)


@pytest.fixture(autouse=True)
def answers(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The answers of the other nodes, by address."""
    found: dict[str, Any] = {}

    async def ask(_pool: object, address: str, *_: object) -> Any:
        answer = found.get(address) or Unavailable(addresses=address, seconds=2, detail="Connection refused")
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr("quiesce_node.offline.salvage.ConnectionPool.call", ask)
    monkeypatch.setenv("QUIESCE_INSECURE", "1")
    return found


def run(*arguments: object, asked: str | None = None, json_lines: bool = False) -> Result:
    return CliRunner().invoke(
        salvage_data, list(map(str, arguments)), obj=Output(output_format="json" if json_lines else "text"), input=asked
    )


def test_dry_run_prints_log_end_and_changes_nothing(old: Path) -> None:
    before = read_tree(old)
    done = run(old, "--dry-run")
    assert done.exit_code == 0, done.output
    assert "node 1 of cluster old. Its log ends at term 3, index 7." in done.output
    assert "up to index 6. After that index, the log contains 1 command in 1 entry" in done.output
    facts = json.loads(run(old, "--dry-run", json_lines=True).output)
    assert (facts["last_term"], facts["last_index"], facts["committed_index"], facts["applied_index"]) == (3, 7, 6, 6)
    assert read_tree(old) == before


def test_data_loss_warning_comes_before_any_change(old: Path, tmp_path: Path) -> None:
    done = run(old, "--data", tmp_path / "new", "--yes")
    assert done.exit_code == 0, done.output
    words = done.output
    assert "Node 2 at 127.0.0.1:2 is unreachable" in words
    assert "Nodes 2, 3 may have had later writes" in words
    assert words.index("are lost") < words.index("has one node, 1, in")
    identity = read_identity(tmp_path / "new")
    assert identity is not None
    assert identity.cluster_id not in ("old", "")
    assert dict(identity.members) == {1: "127.0.0.1:1"}


def test_json_lines(old: Path, tmp_path: Path) -> None:
    wanted = ("--cluster-name", "rest", "--node-id", 9, "--address", "10.0.0.1:7101")
    done = run(old, "--data", tmp_path / "new", "--yes", *wanted, json_lines=True)
    result = json.loads(done.output.splitlines()[-1])
    identity = result["identity"]
    assert (result["type"], identity["cluster_name"], identity["node_id"]) == ("result", "rest", 9)
    assert identity["members"] == {"9": "10.0.0.1:7101"}
    assert result["salvaged"]["uncertain_commands"] == 1


def test_no_prompt_without_terminal(old: Path, tmp_path: Path) -> None:
    done = run(old, "--data", tmp_path / "new", asked="y\n")
    assert isinstance(done.exception, ConfirmationRequired)
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "--dry-run"),
        (["--data", "x", "--dry-run"], "--dry-run"),
        (["--data", "x", "--yes", "--cluster-name", "a b"], "letters"),
        (["--data", "x", "--yes", "--address", "nowhere"], "host:port"),
        (["--data", "x", "--yes", "--address", "here:0"], "port 0"),
        (["--data", "x", "--yes", "--node-id", "0"], "0"),
    ],
)
def test_wrong_usage_does_nothing(old: Path, tmp_path: Path, arguments: list[str], words: str) -> None:
    done = run(old, *(str(tmp_path / "x") if word == "x" else word for word in arguments))
    assert done.exit_code == 2
    assert words in done.output
    assert not (tmp_path / "x").exists()


def test_a_cluster_that_has_a_leader_needs_no_salvage(old: Path, tmp_path: Path, answers: dict[str, Any]) -> None:
    answers["127.0.0.1:3"] = NodeStatus(node_id=3, cluster_id="old", leader_id=2)
    done = run(old, "--data", tmp_path / "new", "--yes")
    assert isinstance(done.exception, ClusterAlive)
    assert not (tmp_path / "new").exists()


def test_reachable_peer_is_reported(old: Path, tmp_path: Path, answers: dict[str, Any]) -> None:
    answers["127.0.0.1:2"] = NodeStatus(node_id=2, cluster_id="another", leader_id=2)
    answers["127.0.0.1:3"] = NodeStatus(node_id=3, cluster_id="old")
    done = run(old, "--data", tmp_path / "new", "--yes")
    assert done.exit_code == 0
    assert "The address of node 2, 127.0.0.1:2, now belongs to cluster another." in done.output
    assert "Node 3 at 127.0.0.1:3 is running, but has no leader. If it forms a majority with this node" in done.output


def test_running_node_is_refused(old: Path, tmp_path: Path) -> None:
    running = DataDirectory(old)
    running.lock()
    try:
        assert isinstance(run(old, "--data", tmp_path / "new", "--yes").exception, DirectoryInUse)
    finally:
        running.unlock()


def test_unrelated_directory_is_refused(tmp_path: Path) -> None:
    assert isinstance(run(tmp_path, "--data", tmp_path / "new", "--yes").exception, FileUnusable)
    assert list(tmp_path.iterdir()) == []


def test_a_directory_is_not_salvaged_into_itself(old: Path) -> None:
    before = read_tree(old)
    assert isinstance(run(old, "--data", old, "--yes").exception, DirectoryInUse)
    assert read_tree(old) == before


@pytest.mark.parametrize(("diverged_node", "warns"), [(1, True), (2, False)])
def test_salvage_warns_about_a_diverged_node(tmp_path: Path, diverged_node: int, warns: bool) -> None:
    verdict = command(record_verification=RecordVerificationRequest(index=1, diverged_nodes=[diverged_node]))
    old = make_survivor_node(tmp_path / "old", [adopt(1, 2, 3)], [verdict], committed=2, applied=2)
    assert json.loads(run(old, "--dry-run", json_lines=True).output)["diverged"] is warns
    unconfirmed = run(old, "--data", tmp_path / "new")
    assert isinstance(unconfirmed.exception, ConfirmationRequired)
    assert ("this node has diverged" in unconfirmed.output) is warns
