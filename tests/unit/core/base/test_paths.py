"""Addresses of directories and repositories."""

from pathlib import Path

import pytest

from quiesce.errors import InvalidConfiguration, InvalidRequest, UnsupportedAddress
from quiesce.v1.node_pb2 import Member, RestoreNodeRequest
from quiesce_cli.terminal.main import run
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_core.base.paths import (
    parse_repository_address,
    resolve_local_path,
    resolve_shared_path,
    resolve_shared_repository,
)
from quiesce_core.repository import open_repository
from quiesce_node.config import parse_node_config
from quiesce_node.restore_mode import parse_restore_identity

ELSEWHERE = [
    "s3://bucket/x", "S3://bucket/x", "s3:/bucket/x", "s3:bucket/x", "gs://bucket", "https://host/x", "sftp:u@host:/x",
    "backup.example.com:/srv/x", "localhost:9000/bucket", r"C:\backups", "file://host/x", "file:x", "file:///x?y=1",
    "", "  ", "/srv/\x1b[2J", "/srv/%00\0", "file:///srv/%00",
]  # fmt: skip


@pytest.mark.parametrize("address", ELSEWHERE)
def test_non_local_address_is_refused(address: str) -> None:
    with pytest.raises(UnsupportedAddress):
        resolve_local_path(address)
    with pytest.raises(UnsupportedAddress):
        resolve_shared_path(address)


@pytest.mark.parametrize(
    "address",
    ["/srv/b", "/srv/b/", "//srv//b", "/srv/./b", "/srv/x/../b", " /srv/b ", "file:///srv/b", "file:///srv/b/",
     "FILE:///srv/b", "file://localhost/srv/b", "file:/srv/b", "file:///srv/%62", "file:////srv/b"],
)  # fmt: skip
def test_directory_address_is_normalized(address: str) -> None:
    assert resolve_shared_path(address) == "/srv/b"
    assert resolve_local_path(address) == Path("/srv/b")


@pytest.mark.parametrize(
    ("address", "same"),
    [
        ("s3://bucket", "s3://bucket/"),
        ("gs://my_bucket/a", "GS://my_bucket//a/"),
        ("az://box/a?account=shop&endpoint=http://h:9/shop", "az://box/a/?endpoint=http://h:9/shop/&account=shop"),
        ("s3://bucket/a/b", " S3://bucket//a/b/ "),
        ("s3://bucket/a?bucket-time=2026-12-20T09:00:00Z", "s3://bucket/a?bucket-time=2026-12-20T10:00%2B01:00"),
        ("s3://bucket/a?bucket-time=2026-12-20T09:00:00Z", "s3://bucket/a?bucket-time=2026-12-20T09:00Z"),
        ("s3://b-1.x/a?endpoint=https://h:9&region=eu", "s3://b-1.x/a/?region=eu&endpoint=https%3A%2F%2Fh%3A9%2F"),
    ],
)
def test_bucket_address_is_normalized(address: str, same: str) -> None:
    assert (
        resolve_shared_repository(address)
        == resolve_shared_repository(same)
        == str(parse_repository_address(same))
        == address
    )


@pytest.mark.parametrize(
    "address",
    [
        "s3:/bucket/x", "s3:bucket", "s3://", "s3:///x", "s3://B/x", "s3://bucket/../x", "s3://bucket/a b", "s3://bucket/x#y",
        "s3://bucket/x?endpoint=ftp://h", "s3://bucket/x?endpoint=https://h/path", "s3://bucket/x?y", "s3://bucket/\x1b",
        "s3://key:hunter2@bucket/x", "s3://bucket/x?secret=hunter2", "s3://bucket/x?endpoint=https://k:hunter2@h",
        "ftp://bucket/x", "", "s3://bucket/x?bucket-time=noon",
        "az://box/x", "az://box/x?account=evil.com/", "az://box/x?account=shop&sig=hunter2", "s3://bucket?account=shop",
        "az://box/x?account=shop&endpoint=http://h/other", "gs://bucket?profile=far", "gs://bucket?bucket-time=2026-12-20",
    ],
)  # fmt: skip
def test_other_addresses_of_repositories_are_refused_without_repeating_secrets(address: str) -> None:
    with pytest.raises(UnsupportedAddress) as caught:
        resolve_shared_repository(address)
    assert "hunter2" not in caught.value.message()


def test_a_relative_path_is_for_this_machine_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ada")
    assert resolve_local_path("b/") == resolve_local_path("./b") == tmp_path / "b"
    assert resolve_local_path("./18:00") == tmp_path / "18:00"
    assert resolve_local_path("~/b") == Path("/home/ada/b")
    for address in ("b", "./b", "~/b"):
        with pytest.raises(UnsupportedAddress, match="must be an absolute path"):
            resolve_shared_path(address)
    with pytest.raises(UnsupportedAddress, match="home directory"):
        resolve_local_path("~nobody-of-that-name/b")


@pytest.mark.parametrize("address", ["ftp://bucket/x", ""])
@pytest.mark.parametrize(
    "words",
    [
        ["backup"],
        ["snapshots", "list"],
        ["status"],
        ["snapshots", "prune"],
        ["drill"],
        ["policies", "create", "nightly", "--every=6h"],
        ["restore", "latest", "--data=x"],
        ["up"],
    ],
)
def test_every_command_refuses_unsupported_addresses(
    words: list[str], address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run([*words, f"--repository={address}"]) == UnsupportedAddress.exit_code
    assert "file:///path" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_data_directories_use_same_address_parser(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(["up", "--data=s3://bucket/x"]) == UnsupportedAddress.exit_code
    assert run(["restore", "latest", "--repository=/srv/b", "--data=s3://bucket/x"]) == UnsupportedAddress.exit_code
    with pytest.raises(InvalidConfiguration, match=r"data: .*s3"):
        parse_node_config({"node_id": "1", "data": "s3://bucket/x"})
    for key in ("repository", "spool_directory"):
        with pytest.raises(InvalidConfiguration, match=rf"{key}: .*ftp"):
            parse_coordinator_config({key: "ftp://bucket/x"})
    assert not list(tmp_path.iterdir())


def test_requests_use_same_address_parser(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UnsupportedAddress):
        resolve_shared_repository("ftp://bucket/x")
    with pytest.raises(UnsupportedAddress):
        open_repository("ftp://bucket/x", create=True)
    members = [Member(node_id=1, address="127.0.0.1:1")]
    for repository, snapshot_id in (("b", "one"), ("/b", "latest")):
        request = RestoreNodeRequest(repository=repository, snapshot_id=snapshot_id, cluster_id="c", members=members)
        with pytest.raises((UnsupportedAddress, InvalidRequest)):
            parse_restore_identity(1, request)
    assert not list(tmp_path.iterdir())
