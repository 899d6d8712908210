"""With real daemons: applications keep their tokens through a restore, and staging shares nothing with production."""

import gzip
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.errors import NotAllowed, StagingSharesAuthority, UnknownTokenId
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.users import read_user_table
from quiesce_core.server.access import hash_token
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.signed_tokens import sign_token
from tests.support.e2e.people import DATABASE, make_database, person
from tests.support.e2e.users import is_accepted, run_json

PASSWORD = "correct horse"


@dataclass(frozen=True)
class Source:
    """The running cluster, which has made one snapshot. `tokens` were created before it, by their descriptions."""

    cluster: Cluster
    tokens: dict[str, str]


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Source]:
    directory = tmp_path_factory.mktemp("source")
    key = generate_key()
    (directory / "key").write_text(key)
    create_repository(str(directory / "repository"), {"test": key}, 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUIESCE_KEY_FILE", str(directory / "key"))
        with Cluster(directory, size=1) as cluster, cluster.client() as client, cluster.backups() as backups:
            make_database(client, people=3)
            client.users.create("ada", password=PASSWORD, roles=["admin"])
            client.users.create("web", roles=["writer"], databases=[DATABASE])
            tokens = {name: client.users.create_token("web", description=name).token for name in ("kept", "leaked")}
            backups.create().wait()
            yield Source(cluster, tokens)


def build_restore_arguments(cluster: Cluster, snapshot_id: str = "latest") -> list[str]:
    members = (f"--member={node}={address}" for node, address in cluster.members.items())
    return ["restore", snapshot_id, f"--coordinator={cluster.coordinator_address}", *members]


@pytest.fixture
def certificates() -> Path:
    """The directory with the certificate of the source's daemons."""
    return Path(os.environ["QUIESCE_CERTIFICATES"])


@pytest.mark.long
def test_revoked_token_stays_revoked_when_an_earlier_snapshot_is_restored(
    source: Source, certificates: Path, tmp_path: Path
) -> None:
    address, authority, kept, leaked = source.cluster.addresses, certificates / "ca.crt", *source.tokens.values()
    listed = run_json("users", "tokens", "--user=web", f"--cluster={address}")["tokens"]
    assert {token["description"]: token["id"] for token in listed}["leaked"] == hash_token(leaked)[:16]
    revoke = ("users", "tokens", "revoke", hash_token(leaked), f"--cluster={address}")
    assert run_json(*revoke)["user"] == "web"
    refused(quiesce(*revoke), UnknownTokenId)
    assert [is_accepted(address, authority, token) for token in (kept, leaked)] == [True, False]
    with source.cluster.client() as client, source.cluster.backups() as backups:
        later = client.users.create_token("web").token

        def is_audited() -> bool:
            return any(entry.subject.get("id") == hash_token(leaked)[:16] for entry in client.audit.verify()[0])

        until(is_audited, 10, "the audit log has the revocation")
        [earlier] = open_repository(source.cluster.repository).list_snapshots()
        backups.create().wait()

    options = {"repository": str(source.cluster.repository)}
    with Cluster(tmp_path, size=2, await_restore=True, coordinator_options=options) as restored:
        restored.wait_until_awaiting_restore()
        restore = build_restore_arguments(restored, earlier.snapshot_id)
        refused(quiesce(*restore, "--staging"), StagingSharesAuthority)
        assert run_json(*restore, "--dry-run")["tokens"] == 1
        assert run_json(*restore, "--dry-run", "--without-revocations")["tokens"] == 2
        result = run_json(*restore)
        assert (result["users"], result["tokens"], len(result["warnings"])) == (2, 1, 1)
        restored.wait_until_serving()

        for node_address in restored.members.values():
            assert [is_accepted(node_address, authority, token) for token in (kept, leaked, later)] == [
                True,
                False,
                False,
            ]
        with Client(restored.addresses, token=kept) as web:
            web.database(DATABASE).write([create(person(10), class_name="Person")])
            with pytest.raises(NotAllowed):
                web.create_database("other")
            assert not web.admin.status(1).proto.restored_by.exclusions.HasField("revoked_access")
            assert is_accepted(restored.members[1], authority, web.users.log_in("ada", PASSWORD).token)


def test_staging_and_production_refuse_each_other(source: Source, certificates: Path, tmp_path: Path) -> None:
    own = tmp_path / "certs" / "staging"
    create_authority(own.parent)
    issue_certificate(own.parent, own.name, own, days=2)
    staging = Cluster(
        tmp_path, size=1, await_restore=True, coordinator_options={"repository": str(source.cluster.repository)}
    )
    staging.nodes[1].arguments.append("--staging")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUIESCE_CERTIFICATES", str(own))
        with staging:
            # The setting of the node is the only option.
            restore = build_restore_arguments(staging)
            until(lambda: quiesce(*restore, "--dry-run").code == 0, 30, "the daemons wait")
            result = run_json(*restore)
            assert (result["staging"], result["users"], result["records"]) == (True, None, 3)
            cluster_option = f"--cluster={staging.addresses}"
            assert run_json("users", cluster_option)["users"] == []
            run_json("users", "create", "web", "--role=writer", "--no-password", cluster_option)
            staging_token = run_json("users", "tokens", "create", "web", cluster_option)["token"]

            tokens = [
                source.tokens["kept"],
                sign_token(certificates / "tls.crt", certificates / "tls.key"),
                staging_token,
                sign_token(own / "tls.crt", own / "tls.key"),
            ]
            in_production = [is_accepted(source.cluster.addresses, certificates / "ca.crt", token) for token in tokens]
            assert in_production == [True, True, False, False]
            assert [is_accepted(staging.addresses, own / "ca.crt", token) for token in tokens] == [
                False,
                False,
                True,
                True,
            ]


@pytest.mark.long
def test_no_output_has_a_hash_from_the_snapshot(source: Source, tmp_path: Path) -> None:
    cluster = source.cluster
    repository = open_repository(source.cluster.repository)
    ada, _ = read_user_table(repository, find_snapshot(repository, "latest"))
    secrets = (ada.password_hash.rpartition("$")[2], hash_token(source.tokens["kept"]))
    coordinator = f"--coordinator={cluster.coordinator_address}"
    outputs = [
        run_json("drill", "latest", coordinator),
        run_json("snapshots", "show", "latest", coordinator),
        run_json("jobs", coordinator),
    ]
    run_json("support-bundle", str(tmp_path / "bundle.tar.gz"), coordinator, f"--cluster={cluster.addresses}")
    texts = [
        json.dumps(outputs).encode(),
        gzip.decompress((tmp_path / "bundle.tar.gz").read_bytes()),
        *(log.read_bytes() for log in cluster.directory.glob("*.log")),
    ]
    assert not [secret for secret in secrets for text in texts if secret.encode() in text]
