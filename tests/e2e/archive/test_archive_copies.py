"""Change files on the production fixture: a copy at the second site, a rotation of the keys, damage and its repair."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from dev.harness.s3_server import LOCKED_BUCKET
from dev.harness.waiting import until
from quiesce.errors import DamagedObject
from quiesce_core.base.paths import build_past_address, normalize_utc_time
from tests.support.e2e.production import NAME, POLICY, open_empty_site, turn_on_in_production, wait_for_site_archive

pytestmark = pytest.mark.long


def test_the_second_site_has_all_changes_and_repairs_the_first(tmp_path: Path) -> None:
    with open_empty_site(tmp_path) as site:
        site.create()
        turn_on_in_production(site)
        key = {"QUIESCE_KEY_FILE": str(next((site.operator / NAME).rglob("repository.key")))}

        def write_note(text: str) -> None:
            with site.connect_application() as client:
                client.database("orders").command("INSERT INTO Note SET text = ?", [text])
            wait_for_site_archive(site)

        def read_notes(repository: str) -> str:
            query = ("--database", "orders", "-c", "SELECT text FROM Note")
            answer = site.try_run("console", "--at", "end", "--repository", repository, *query, **key)
            return answer.output if answer.code == 0 else answer.error

        site.run("console", "--database", "orders", "-c", "CREATE CLASS Note")
        write_note("first note")
        for repository in (site.repository, site.offsite):
            site.run("repository", "keys", "rotate", repository, str(site.kit), "--yes", **key)
        write_note("after the rotation")
        site.restart()
        write_note("after the restart")
        until(
            lambda: "after the restart" in read_notes(site.offsite), 120, "the second site has the changes", every_s=2
        )
        assert "after the rotation" in read_notes(site.offsite)
        assert "starts from it" not in (plan := site.run("snapshots", "forget", "--policy", POLICY, "--dry-run"))
        assert "in the recovery window of 7 d" in plan

        before = normalize_utc_time(datetime.now(UTC).isoformat())
        s3 = site.s3.client()
        names = [
            entry["Key"] for entry in s3.list_objects_v2(Bucket=LOCKED_BUCKET, Prefix=f"{NAME}/changes/")["Contents"]
        ]
        for name in names[1:-1]:
            s3.delete_object(Bucket=LOCKED_BUCKET, Key=name)
        assert "after the restart" not in read_notes(site.repository)
        assert "after the restart" in read_notes(build_past_address(site.repository, before))
        assert site.try_run("repository", "check", site.repository, **key).code == DamagedObject.exit_code
        site.run("repository", "repair", site.repository, "--from", site.offsite, **key)
        for repository in (site.repository, site.offsite):
            assert "change files" in site.run("repository", "check", repository, "--read-data", "100%", **key)
            assert "first note" in read_notes(repository)
