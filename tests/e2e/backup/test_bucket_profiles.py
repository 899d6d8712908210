"""A cluster uses buckets only through a profile, while its environment has broken credentials and a dead proxy."""

from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.s3_server import KEY, LOCKED_BUCKET, SECRET, running_s3
from dev.harness.waiting import until
from quiesce import create
from quiesce.errors import RepositoryUnusable
from quiesce_cli.terminal.main import run
from quiesce_core.repository import open_repository
from quiesce_core.repository.repository import list_snapshot_objects


@pytest.mark.long
def test_profile_reaches_backups_drills_and_copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "s3").mkdir()
    (tmp_path / "profiles").write_text(f"[far]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
    with running_s3(tmp_path / "s3") as s3, monkeypatch.context() as patch:
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "profiles"))
        patch.setenv("AWS_ACCESS_KEY_ID", "broken\n")
        patch.setenv("https_proxy", "http://127.0.0.1:1")
        first, second = (s3.address(prefix, bucket=LOCKED_BUCKET) + "&profile=far" for prefix in ("first", "second"))
        assert run(["repository", "init", first, "--lock-days", "1"]) == 0
        options = {"repository": first, "repositories": f"offsite={second},broken={s3.address('broken')}"}
        with Cluster(tmp_path, size=1, coordinator_options=options) as cluster:
            patch.setenv("QUIESCE_COORDINATOR", cluster.coordinator_address)
            with cluster.client() as client:
                client.create_database("shop")
                client.database("shop").create_class("Note")
                client.database("shop").write([create({"text": "canary"}, class_name="Note")])
            assert run(["backup", "--repository", "broken"]) == RepositoryUnusable.exit_code
            assert run(["backup"]) == 0
            assert run(["backup", "--full"]) == 0
            assert run(["drill"]) == 0
            first_manifest, full_manifest = open_repository(first).list_snapshots()
            assert {*list_snapshot_objects(first_manifest)}.isdisjoint(list_snapshot_objects(full_manifest))
            assert all("profile" not in document.location for document in full_manifest.repositories)
            assert run(["policies", "create", "nightly", "--cron", "@midnight", "--copy-to", "offsite"]) == 0
            assert run(["backup", "--policy", "nightly", "--detach"]) == 0
            verify = ["repository", "check", second, "--snapshot", "latest", "--locks"]
            until(lambda: run(verify) == 0, 60, "the copy is complete and locked")
