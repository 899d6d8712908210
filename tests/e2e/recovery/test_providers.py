"""Each storage provider is tested once as the lost main repository, and once as the surviving copy."""

import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest

from dev.harness.cloud_servers import running_azure, running_google
from dev.harness.s3_server import BucketServer
from dev.harness.waiting import until
from tests.support.e2e.production import NAME, POLICY, open_empty_site, turn_on_in_production
from tests.support.e2e.site_data import read_databases, write_and_back_up, write_person


@pytest.mark.timeout(400)
@pytest.mark.promise("P15", fault="the site and the provider of its first bucket are lost")
@pytest.mark.parametrize(("first", "second"), [("azure", "google"), ("google", "s3"), ("s3", "azure")])
@pytest.mark.long
def test_copy_at_another_provider_restores_to_the_end(first: str, second: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        emulators = {"azure": running_azure, "google": running_google}
        servers: dict[str, BucketServer] = {
            name: stack.enter_context(emulators[name](tmp_path / name)) for name in (first, second) if name != "s3"
        }
        site = stack.enter_context(open_empty_site(tmp_path))
        servers["s3"] = site.s3
        site.repository, site.offsite = servers[first].address(NAME), servers[second].address(NAME)
        site.create(locked=False)
        turn_on_in_production(site)
        site.back_up()
        # Only the archive has these writes.
        with site.connect_application() as client:
            write_person(client, 100)
            client.database("orders").command("CREATE CLASS Note")
            client.database("orders").command("INSERT INTO Note SET text = 'the last write'")
            expected = read_databases(client)
        source = ("--at", "end", "--repository", site.offsite)
        key = {"QUIESCE_KEY_FILE": str(site.kit)}

        def has_last_write() -> bool:
            answer = site.try_run("console", *source, "--database", "orders", "-c", "SELECT text FROM Note", **key)
            return "the last write" in answer.output

        until(has_last_write, 120, "the copy has all changes", every_s=2)
        site.lose_site()
        servers[first].kill()

        options = ("--from-kit", str(site.kit), "--repository", servers[second].address("new"))
        restore = site.run_json("init", *options, *site.format_host_options(1, 2, 3))["next_command"]
        assert "--at end" in restore
        site.deploy(NAME)
        site.run(*shlex.split(restore)[1:])
        with site.connect_application() as client:
            assert read_databases(client) == expected
        site.run("export", "orders", servers[second].address("lake"), "--format", "parquet")
        site.run("policies", "update", POLICY, "--resume")
        write_and_back_up(site, 101)
        assert "not encrypted" not in site.run("repository", "check", site.offsite, "--read-data", "100%", **key)
