"""With real daemons: users are as recent as the data, and their hashes stay in the encrypted repository."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from dev.harness import archiving
from dev.harness.archives import read_plain_text
from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.addresses import to_client_address
from quiesce.errors import LogInFailed, NotAllowed
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.rpc.conversion import to_protos
from quiesce_core.base import failpoints
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.server.access import hash_token
from quiesce_node.data_directory import require_identity
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.people import DATABASE, make_database, person
from tests.support.e2e.users import is_accepted, run_json
from tests.support.nodes.accounts import read_accounts

OLD_PASSWORD = "correct horse"
NEW_PASSWORD = "battery staple"


@dataclass(frozen=True)
class Source:
    """The running cluster. Its users changed after its only snapshot. `tokens` is keyed by the kind of change."""

    cluster: Cluster
    tokens: dict[str, str]
    after_snapshot: WatchToken

    def has_hashes(self, data: bytes) -> bool:
        return any(text.encode() in data for text in ("$argon2id$", *map(hash_token, self.tokens.values())))

    def run_with_key(self, *arguments: str) -> str:
        """Run a command that may read the repository, and return its output."""
        names = ("QUIESCE_KEY_FILE", "QUIESCE_PLAIN_REPOSITORIES")
        answer = quiesce(*arguments, environment=user_environment() | {name: os.environ[name] for name in names})
        assert answer.code == 0, answer.error
        return answer.output


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Source]:
    directory = tmp_path_factory.mktemp("source")
    key = generate_key()
    (directory / "key").write_text(key)
    create_repository(str(directory / "repository"), {"test": key}, 1)
    cluster = Cluster(directory, size=1, coordinator_options={"spool-directory": str(directory / "spool")})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUIESCE_KEY_FILE", str(directory / "key"))
        patch.setenv("QUIESCE_PLAIN_REPOSITORIES", str(directory / "plain"))
        patch.setenv(failpoints.ENVIRONMENT, f"drill.replay.after@{directory / 'drill-paused'}")
        with cluster, cluster.client() as client:
            make_database(client, people=3)
            users = client.users
            tokens = {}
            users.create("ada", password=OLD_PASSWORD, roles=["admin"])
            for name in ("unchanged", "deleted", "revoked", "locked", "demoted"):
                users.create(name, roles=["writer"])
                tokens[name] = users.create_token(name).token
            archiving.turn_on(cluster)
            users.delete("deleted")
            users.revoke_tokens("revoked")
            users.update("locked", locked=True)
            users.update("demoted", roles=["reader"])
            users.set_password("ada", NEW_PASSWORD)
            # A watch looks for the name of its database in each change.
            users.create("created", roles=["writer"], databases=[DATABASE])
            tokens["created"] = users.create_token("created").token
            tokens["admin"] = users.create_token("ada").token
            client.database(DATABASE).write([create(person(10), class_name="Person")])
            archiving.wait_until_restorable(cluster)
            [snapshot] = open_repository(cluster.repository).list_snapshots()
            yield Source(cluster, tokens, WatchToken(snapshot.cluster_id, ChangePosition(snapshot.log_position.index)))


@pytest.mark.long
def test_restore_at_end_has_the_last_users_passwords_and_revocations(source: Source, tmp_path: Path) -> None:
    authority = Path(os.environ["QUIESCE_CA"])
    options = {"repository": str(source.cluster.repository)}
    with Cluster(tmp_path, size=2, await_restore=True, coordinator_options=options) as restored:
        restored.wait_until_awaiting_restore()
        members = (f"--member={node}={address}" for node, address in restored.members.items())
        restore = ("restore", "--at=end", f"--coordinator={restored.coordinator_address}", *members)
        results = run_json(*restore, "--dry-run"), run_json(*restore)
        restored.wait_until_serving()

        for address in restored.members.values():
            accepted = {name for name, token in source.tokens.items() if is_accepted(address, authority, token)}
            assert accepted == {"unchanged", "demoted", "created", "admin"}
        assert [(result["users"], result["tokens"], result["warnings"]) for result in results] == [(6, 5, [])] * 2
        with Client(restored.addresses, token=source.tokens["demoted"]) as client:
            with pytest.raises(NotAllowed):
                client.database(DATABASE).write([create(person(11), class_name="Person")])
            client.users.log_in("ada", NEW_PASSWORD)
            with pytest.raises(LogInFailed):
                client.users.log_in("ada", OLD_PASSWORD)


def test_plain_copy_has_no_hashes(source: Source, tmp_path: Path) -> None:
    plain = source.cluster.directory / "plain"
    source.run_with_key("repository", "copy", str(source.cluster.repository), str(plain))
    assert source.has_hashes(read_plain_text(open_repository(source.cluster.repository)))
    assert not source.has_hashes(read_plain_text(open_repository(plain)))
    assert "4 records" in source.run_with_key("restore", "--at=end", f"--repository={plain}", f"--data={tmp_path}/new")
    assert not read_accounts(tmp_path / "new/node-1")


@pytest.mark.long
def test_plain_repository_has_no_hashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUIESCE_KEY_FILE", raising=False)
    with Cluster(tmp_path, size=1) as cluster, cluster.client() as client:
        archiving.turn_on(cluster)
        client.users.create("lovelace", password=OLD_PASSWORD)
        token = client.users.create_token("lovelace").token
        archiving.wait_until_restorable(cluster)
    stored = read_plain_text(open_repository(cluster.repository))
    assert [text.encode() in stored for text in ("lovelace", "$argon2id$", hash_token(token))] == [True, False, False]


def test_watches_have_no_hashes(source: Source) -> None:
    with source.cluster.client() as client:
        assert next(client.database(DATABASE).watch(after=source.after_snapshot)).records
        response = next(
            response for response in connect_daemon_calls(client).watch_all(source.after_snapshot) if response.changes
        )
    assert "ada" in {change.account.name for change in response.changes}
    assert not source.has_hashes(response.SerializeToString())
    with Client(source.cluster.addresses, token=source.tokens["admin"]) as admin, pytest.raises(NotAllowed):
        next(connect_daemon_calls(admin).watch_all(source.after_snapshot, with_secrets=True))


def test_history_and_logs_have_no_hashes(source: Source) -> None:
    history = run_json("history", f"--database={DATABASE}", f"--coordinator={source.cluster.coordinator_address}")
    assert len(history["statements"]) == 1
    texts = [str(history).encode(), *(log.read_bytes() for log in source.cluster.directory.glob("*.log"))]
    assert not any(map(source.has_hashes, texts))


def test_plain_snapshot_file_has_no_users(source: Source, tmp_path: Path) -> None:
    file = tmp_path / "plain.snapshot"
    source.run_with_key(
        "snapshots", "save", "latest", str(file), "--plain", f"--repository={source.cluster.repository}"
    )
    assert not source.has_hashes(file.read_bytes())
    run_json("restore", str(file), f"--data={tmp_path}/new")
    assert not read_accounts(tmp_path / "new/node-1")


def test_staging_has_no_users(source: Source, tmp_path: Path) -> None:
    options = (f"--repository={source.cluster.repository}", f"--data={tmp_path}/new")
    assert "4 records" in source.run_with_key("restore", "--at=end", "--staging", *options)
    assert not read_accounts(tmp_path / "new/node-1")


def test_drill_has_no_users(source: Source) -> None:
    directory = source.cluster.directory
    with ThreadPoolExecutor(1) as pool:
        drill = pool.submit(run_json, "drill", f"--coordinator={source.cluster.coordinator_address}")
        until((directory / "drill-paused").exists, 60, "the drill has restored the end of the archive")
        try:
            [store] = (directory / "spool").rglob("store")
            with Client(to_client_address(require_identity(store.parent).members[1])) as client:
                assert (
                    len(list(client.database(DATABASE).scan(class_name="Person"))),
                    to_protos(client.users.list()),
                ) == (4, [])
        finally:
            (directory / "drill-paused").unlink()
        assert not source.has_hashes(str(drill.result()).encode())
