"""A staging standby is promoted, and production notices nothing."""

from pathlib import Path

import pytest

from dev.harness.standby import wait_for_standby
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import KeyFile, read_kit
from quiesce_core.repository.storage.storage import PROMOTIONS
from tests.support.e2e.production import Production
from tests.support.e2e.second_site import open_second_site
from tests.support.e2e.site_data import create_token, read_databases, write_person


@pytest.mark.long
def test_rehearsal_leaves_no_marker_and_gets_no_users(production: Production, tmp_path: Path) -> None:
    options = ("rehearsal", "--staging", "--repository", str(tmp_path / "own"))
    with open_second_site(production, tmp_path / "second", *options) as site, production.client() as client:
        create_token(production, "late", "reader")
        write_person(client, 100)
        wait_for_standby(production, site)
        assert "Resumed" not in site.run("standby", "promote", "--force", "--yes")
        with site.client() as staging:
            assert read_databases(staging) == read_databases(client)
            write_person(staging, 101)
        assert "late" not in site.run("users")
        site.run("backup")
        repository = open_repository(production.repository, key=KeyFile.from_kit(read_kit(production.kit)))
        assert not list(repository.objects.list_objects(PROMOTIONS))
        write_person(client, 102)
