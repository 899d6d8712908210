"""Commands find their backups after a policy has moved to another repository."""

import json
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY
from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from quiesce import errors
from tests.support.e2e.shop import Shop, open_shop


@pytest.mark.long
@pytest.mark.promise("P17", fault="the disks are lost after a policy has moved to another repository")
def test_commands_follow_a_policy_to_its_new_repository(tmp_path: Path) -> None:
    offsite = tmp_path / "offsite"
    repositories = {"repositories": f"offsite={offsite}"}
    with open_shop(tmp_path / "old", coordinator_options=repositories) as old:
        old.insert("a")
        old.run("policies", "create", "weekly", "--cron", "@yearly")
        old.run("backup", "--policy", "weekly")
        old.run("policies", "update", CONTINUOUS_POLICY, "--repository", "offsite", "--yes")
        old.insert("b", wait=False)
        old.run("backup", "--policy", CONTINUOUS_POLICY)
        time = old.insert("c")
        old.insert("d")

        # The main repository is still `default`, because of the policy `weekly`.
        policy = ("--policy", CONTINUOUS_POLICY)
        listed = json.loads(old.run("snapshots", *policy, "--output", "json"))["snapshots"]
        assert {snapshot["policy"] for snapshot in listed} == {CONTINUOUS_POLICY}
        assert listed[-1]["records"] >= 2
        refused(old.try_run("snapshots", "--policy", "nigthly"), errors.UnknownPolicy)
        recover = ("recover", "--database", "shop", "--yes", "--as")
        assert "Recovered 1 record " in old.run(*recover, "first", "--policy", "weekly")
        assert "Recovered 3 records " in old.run(*recover, "second", *policy, "--at", time)
        drill = json.loads(old.run("drill", *policy, "--at", time, "--output", "json").splitlines()[-1])["drill"]
        assert (drill["records"], drill["origin"]["repository"]) == (3, "offsite")
        assert old.read_tags("--at", "end") == "abcd"
        refused(
            old.try_run(*recover, "third", "--at", time), errors.OutsideRecoveryWindow, "use `--repository offsite`"
        )
        refused(old.try_run("snapshots", "show", listed[-1]["id"]), errors.UnknownSnapshot, "`--repository offsite`")
        weekly_id = json.loads(old.run("snapshots", "show", "latest", "--output", "json"))["id"]
        refused(old.try_run(*recover, "third", weekly_id, "--at", "end"), errors.OutsideRecoveryWindow, "lags behind")

    options = repositories | {"repository": old.address}
    with Cluster(tmp_path / "new", size=1, await_restore=True, coordinator_options=options) as cluster:
        new = Shop(cluster)
        restore = ("restore", "--at", "end", "--member", f"1={cluster.members[1]}")
        assert "lags behind repository offsite" in new.try_run(*restore, "--repository=default", "--dry-run").error
        assert "repository default" in new.try_run(*restore, "--policy=weekly", "--dry-run").error
        shown = json.loads(new.run("snapshots", "show", "latest", "--output", "json").splitlines()[-1])
        assert shown["id"] == listed[-1]["id"]
        unmounted = offsite.rename(tmp_path / "unmounted")
        refused(
            new.try_run(*restore), errors.RepositoryChoiceRequired, f"quiesce {' '.join(restore)} --repository default"
        )
        unmounted.rename(offsite)
        assert "database `shop`: 4 records" in new.run(*restore)
