"""A database's name passes to another customer, and neither customer reaches the other's data on any route."""

import pytest

from dev.harness.cli import Answer, refused
from dev.harness.waiting import until
from quiesce.errors import NotAllowed, UnknownStatement
from tests.support.e2e.production import Production, turn_on_in_production

SHOP = ("--database", "shop")


def open_shop(site: Production, customer: str) -> dict[str, str]:
    """Create database `shop` with one record, and a user for it. Return the user's environment."""
    site.run("databases", "create", "shop")
    site.run("console", *SHOP, "--command", f"CREATE CLASS Note; INSERT INTO Note SET owner = '{customer}-secret'")
    site.run("users", "create", customer, "--no-password", "--role=operator", "--role=writer", *SHOP)
    return {"QUIESCE_TOKEN": site.run("users", "tokens", "create", customer).strip()}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.promise("P14", fault="a database's name passes to another customer")
def test_rights_follow_the_identity_of_a_database(production: Production) -> None:
    site = production
    turn_on_in_production(site)
    old = open_shop(site, "old")
    old_snapshot = site.back_up()
    old_statement = site.run_json("history", *SHOP)["statements"][-1]["id"]
    site.run("recover", old_snapshot, *SHOP, "--where", "owner = 'old-secret'", "--class", "Note", "--yes", **old)
    site.run("databases", "drop", "shop", "--yes")
    new = open_shop(site, "new")
    new_snapshot = site.back_up()
    assert "shop (suspended)" in site.run("users", "list")

    def query(user: dict[str, str], *source: str) -> Answer:
        return site.try_run("console", *SHOP, *source, "--command", "SELECT owner FROM Note", **user)

    refused(query(old), NotAllowed)
    refused(query(old, "--snapshot", new_snapshot), NotAllowed)
    refused(query(new, "--snapshot", old_snapshot), NotAllowed)
    assert "old-secret" in query(old, "--snapshot", old_snapshot).output
    assert "new-secret" in query(new, "--snapshot", new_snapshot).output
    assert old_statement not in site.run("history", *SHOP, **new)
    assert "recovery-" not in site.run("jobs", **new)
    refused(site.try_run("undo", old_statement, "--dry-run", **new), UnknownStatement)
    refused(site.try_run("recover", old_snapshot, *SHOP, "--replace", "--yes", **new), NotAllowed)
    refused(site.try_run("recover", old_snapshot, *SHOP, "--replace", "--yes", **old), NotAllowed)

    site.run("recover", old_snapshot, *SHOP, "--replace", "--yes")
    until(lambda: "old-secret" in query(old).output, 30, "the grant is revived")
    refused(query(new), NotAllowed)
    site.run("users", "update", "new", *SHOP)
    until(lambda: "old-secret" in query(new).output, 30, "the new grant applies")
