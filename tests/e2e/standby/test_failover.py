"""What a forced promotion keeps, refuses and reports."""

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, turn_on, wait_until_restorable
from dev.harness.cluster import Cluster
from dev.harness.standby import open_standby, seed_standby
from quiesce import RID
from quiesce.errors import PartlyApplied, StaleVersion
from quiesce.records import create, update
from quiesce_core.repository.storage.storage import ARCHIVE_ENDS
from tests.support.e2e.people import DATABASE, contents, person
from tests.support.e2e.shop import Shop

pytestmark = pytest.mark.promise("P21", fault="the primary is lost")
_PROMOTE = ("standby", "promote", "--force", "--yes")
_FIRST_PERSON = RID(6, 0)


@contextmanager
def open_standby_of_stalled_copy(directory: Path, primary: Cluster) -> Iterator[Cluster]:
    """Run a standby that follows a copy which never advances. It also knows the original, and a lost repository."""
    copy = shutil.copytree(primary.repository, directory / "offsite")
    options = {"repository": str(primary.repository), "repositories": f"offsite={copy},lost={directory / 'lost'}"}
    with Cluster(directory, size=1, await_restore=True, coordinator_options=options) as standby:
        seed_standby(standby, "--repository", "offsite")
        yield standby


def test_failover_uses_all_repositories_and_reports_what_is_missing(primary: Cluster, tmp_path: Path) -> None:
    document = {"@class": "Person", **person(0)}
    with open_standby_of_stalled_copy(tmp_path / "standby", primary) as standby:
        with primary.client() as client:
            client.database(DATABASE).write(
                [create(person(number), class_name="Person") for number in range(20, 1_000)]
            )
            client.database(DATABASE).command("UPDATE Person SET complete = true")
            client.database(DATABASE).write([create(person(5_700), class_name="Person")])
            # A duplicate key stops the second batch. In the archive, that looks like the death of the primary.
            with pytest.raises(PartlyApplied):
                client.database(DATABASE).command("UPDATE Person SET number = number + 5000")
            wait_until_restorable(primary)
            archived_contents = contents(client)
            primary.coordinator.stop()
            lost_version = client.database(DATABASE).write([update(_FIRST_PERSON, document)])[0].version
        primary.kill()

        output = " ".join(Shop(standby).run(*_PROMOTE).split())
        assert "Repository `lost` could not be read" in output
        assert "The primary may still be running" in output
        assert output.count("is only partially applied") == 1
        with standby.client() as client:
            assert contents(client) == archived_contents
            client.database(DATABASE).write([update(_FIRST_PERSON, document, expected_version=lost_version - 1)])
            with pytest.raises(StaleVersion):
                client.database(DATABASE).write([update(_FIRST_PERSON, document, expected_version=lost_version)])


def test_promotion_resumes_the_latest_policies_that_were_active_and_can_write(tmp_path: Path) -> None:
    with Cluster(tmp_path / "primary", size=1, repositories=["local"]) as primary:
        run = Shop(primary).run
        yearly = ("--cron", "0 0 1 1 *")
        run("policies", "create", "idle", *yearly)
        run("policies", "create", "deleted", *yearly)
        turn_on(primary)
        options = {"repository": str(primary.repository), "repositories": f"local={tmp_path / 'lost'}"}
        with Cluster(tmp_path / "standby", size=1, await_restore=True, coordinator_options=options) as standby:
            seed_standby(standby, "--repository", "default")
            run("policies", "update", "idle", "--pause")
            run("policies", "delete", "deleted", "--yes")
            run("policies", "create", "onsite", *yearly, "--repository", "local")
            refusal = Shop(primary).try_run("standby", "demote", "--allow-undeclared", "--yes", "--wait", "1s")
            assert "The policies have changed since the last snapshot" in " ".join(refusal.error.split())
            run("backup", "--policy", CONTINUOUS_POLICY)
            primary.kill()
            result = json.loads(Shop(standby).run(*_PROMOTE, "--output", "json").splitlines()[-1])
            assert (result["resumed_policies"], result["paused_policies"]) == ([CONTINUOUS_POLICY], ["idle", "onsite"])
            assert "`onsite` stays paused, because repository `local` cannot be written" in str(result["warnings"])
            assert result["policies_ms"]
            wait_until_restorable(standby)

            # Repeating the promotion does not overrule the operator.
            Shop(standby).run("policies", "update", CONTINUOUS_POLICY, "--pause")
            assert "Resumed" not in Shop(standby).run(*_PROMOTE)


@pytest.mark.long
def test_only_one_of_two_standbys_is_promoted(primary: Cluster, tmp_path: Path) -> None:
    with (
        open_standby(tmp_path / "first", str(primary.repository), size=1) as first,
        open_standby_of_stalled_copy(tmp_path / "second", primary) as second,
        ThreadPoolExecutor() as threads,
    ):
        primary.kill()
        answers = {standby: threads.submit(Shop(standby).try_run, *_PROMOTE) for standby in (first, second)}
        [loser] = [standby for standby, answer in answers.items() if answer.result().code]
        assert "This standby is obsolete" in answers[loser].result().error
        assert "This standby is obsolete" in Shop(loser).try_run(*_PROMOTE, "--without-catch-up").error
        assert "Warning: This standby is obsolete" in Shop(loser).run(*_PROMOTE, "--allow-obsolete")


@pytest.mark.long
def test_damaged_last_file_costs_only_its_own_changes(primary: Cluster, tmp_path: Path) -> None:
    with open_standby_of_stalled_copy(tmp_path / "standby", primary) as standby:
        with primary.client() as client:
            for number in (20, 21):
                client.database(DATABASE).write([create(person(number), class_name="Person")])
                wait_until_restorable(primary)
        primary.kill()
        max(primary.repository.rglob("*.changes")).write_bytes(b"")
        shutil.rmtree(primary.repository / ARCHIVE_ENDS)
        assert "is damaged" in " ".join(Shop(standby).try_run(*_PROMOTE).error.split())
        Shop(standby).run(*_PROMOTE, "--without-catch-up")
        with standby.client() as client:
            assert RID(6, 20) in contents(client)
