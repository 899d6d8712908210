"""quiesce support-bundle: no secrets, a bounded size, and a note for each missing part."""

import errno
import tarfile
from pathlib import Path

import pytest

from quiesce.contexts import ClusterContext, Contexts
from quiesce.errors import FileUnusable, NoAnswer
from quiesce_cli.context_file import write_contexts
from quiesce_cli.terminal.doctor import support_bundle
from quiesce_cli.terminal.doctor.support_bundle import SupportBundle, collect_known_secrets, redact_secrets

KEY = "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMB\nhunter2\n-----END PRIVATE KEY-----"


@pytest.mark.parametrize(
    "text",
    [
        KEY,
        KEY[:50],
        "posted to https://hooks.slack.com/services/T0/B0/hunter2",
        "s3://key:hunter2@bucket/shop",
        "endpoint=https://hunter2@10.0.0.1:9000/x",
        "Authorization: Bearer hunter2.abc-def==",
        "password=hunter2 host=x",
        '{"secret_access_key": "hunter2", "a": 1}',
        "AWS_SESSION_TOKEN='hunter2'",
        "https://bucket/x?X-Amz-Credential=hunter2&X-Amz-Signature=hunter2",
        "QUIESCE_PASSPHRASE=hunter2",
        "AZURE_STORAGE_KEY=hunter2",
        "AccountName=shop;AccountKey=hunter2",
        "key AKIAIOSFODNN7EXAMPLE",
        '{"webhook": "https://hooks.example.com/T0/hunter2"}',
    ],
)
def test_secret_patterns_are_redacted(text: str) -> None:
    found = redact_secrets(f"before {text} after")
    assert not any(secret in found for secret in ("hunter2", "MIGHAgEAMB", "AKIAIOSFODNN7EXAMPLE"))
    assert found.startswith("before ")
    assert "[removed]" in found


@pytest.mark.parametrize("text", ["node 2 at 10.0.0.2:7101", "s3://bucket/x?endpoint=https://s3.local:9000", "term=3"])
def test_harmless_text_is_not_redacted(text: str) -> None:
    assert redact_secrets(text) == text


def test_known_secrets_are_redacted(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("BACKUP_PASSWORD", "correct horse")
    write_contexts(Contexts(contexts={"shop": ClusterContext("a:1", "a:2", token="tokenofshop")}))  # noqa: S106
    assert redact_secrets("a correct horse, tokenofshop", collect_known_secrets()) == "a [removed], [removed]"


def test_bundle_is_bounded_and_lists_missing_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(support_bundle, "MAX_TEXT_BYTES", 1_000)
    monkeypatch.setattr(support_bundle, "MAX_BUNDLE_BYTES", 2_500)

    def silent() -> str:
        raise NoAnswer(addresses="10.0.0.2:7101", seconds=5, detail="timed out")

    bundle = SupportBundle()
    bundle.add_part("nodes/2.json", silent)
    for name in ("logs/1.txt", "logs/2.txt", "logs/3.txt"):
        bundle.add_part(name, lambda: "x" * 5_000 + "end")
    bundle.write_archive(tmp_path / "all.tar.gz")
    assert "timed out" in bundle.missing["nodes/2.json"]
    assert [len(text) for text in bundle.texts.values()] == [1_000, 1_000, 500]
    assert all(text.endswith("end") for text in bundle.texts.values())
    assert (tmp_path / "all.tar.gz").stat().st_mode & 0o077 == 0
    with tarfile.open(tmp_path / "all.tar.gz") as archive:
        assert "quiesce-support/missing.json" in archive.getnames()
    with pytest.raises(FileUnusable, match="exists"):
        bundle.write_archive(tmp_path / "all.tar.gz")


def test_full_disk_leaves_no_partial_bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.fsync", fail)
    with pytest.raises(FileUnusable, match="No space left"):
        SupportBundle().write_archive(tmp_path / "all.tar.gz")
    assert list(tmp_path.iterdir()) == []
