"""The commands in the backup guides work as written. The tests supply the data and faults that the guides assume."""

import shlex
import shutil
from pathlib import Path

import pytest

from tests.support.pages.readers import Reader, open_local_reader, open_site_reader

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
SHOP = "CREATE CLASS Item; INSERT INTO Item (name, price) VALUES ('Tea', 4), ('Milk', 2)"
FRIENDS = """CREATE CLASS Customer EXTENDS V; CREATE CLASS Knows EXTENDS E;
    CREATE VERTEX Customer SET name = 'Ada'; CREATE VERTEX Customer SET name = 'Bob';
    CREATE EDGE Knows FROM #7:0 TO #7:1"""
STORE = """CREATE CLASS Customer EXTENDS V; CREATE CLASS Item EXTENDS V; CREATE CLASS Bought EXTENDS E;
    CREATE PROPERTY Item.price DECIMAL; CREATE PROPERTY Bought.amount INTEGER;
    CREATE VERTEX Customer SET name = 'Ada'; CREATE VERTEX Item SET price = 2;
    CREATE VERTEX Item SET price = 4.25, origin = 'Assam';
    CREATE EDGE Bought FROM (SELECT FROM Customer) TO (SELECT FROM Item WHERE origin = 'Assam') SET amount = 2"""
SNAPSHOT_ID = r"Snapshot:? +(\d{8}T\S+)"


def run_sql(reader: Reader, script: str, *expected: str) -> None:
    reader.run(f"quiesce console --yes -c {shlex.quote(' '.join(script.split()))}", *expected)


def test_backups_retention_and_keys(tmp_path: Path) -> None:
    with open_local_reader(tmp_path, up=True) as reader:
        run_sql(reader, f"CREATE DATABASE shop; {SHOP}")
        reader.run("quiesce users update admin --role admin --role purger")
        with reader.open("docs/guide/backups.md") as follow_up_to:
            follow_up_to("policies create")
            reader.direct("let", f"OLD_SNAPSHOT {SNAPSHOT_ID}")
        with reader.open("docs/guide/retention.md") as follow_up_to:
            follow_up_to("unpin")
            reader.direct("let", f"SNAPSHOT {SNAPSHOT_ID}")
        with reader.open("docs/guide/keys.md") as follow_up_to:
            follow_up_to("keys list")
            reader.direct("let", r"KEY_ID Key (\w+)")
            # An empty repository has nothing to repair.
            plain = "quiesce-data/repository"
            reader.run(
                f"QUIESCE_PLAIN_REPOSITORIES={plain} quiesce repository copy {plain} encrypted --snapshot latest"
            )
        reader.run("quiesce repository keys test ./encrypted shop.key")


def test_recover(tmp_path: Path) -> None:
    with open_local_reader(tmp_path, up=True) as reader, reader.open("docs/guide/recover.md") as follow_up_to:
        run_sql(reader, f"CREATE DATABASE shop; {SHOP}; {FRIENDS}")
        reader.run("quiesce policies create nightly --cron @yearly --continuous 7d")
        reader.wait_for("quiesce status", "Recovery window: .* to")
        run_sql(reader, "CONNECT shop; UPDATE Item SET price = 0; UPDATE Item SET stock = 12 WHERE name = 'Tea'")
        follow_up_to("--record '#6:0'")
        reader.direct("let", r"STATEMENT ^(\S+) .*\(price\)")
        follow_up_to("quiesce recover")
        run_sql(reader, "CONNECT shop; SELECT name, price, stock FROM Item", "|0|Tea|4|12|")
        reader.run('quiesce console --database shop --before STATEMENT -c "SELECT name, price FROM Item"', "|0|Tea|4|")
        run_sql(reader, "CONNECT shop; DELETE VERTEX #7:0; DROP CLASS Item")
        follow_up_to("--before DROP_STATEMENT")
        reader.run("quiesce recover latest --database shop --class Item --yes", "quiesce: LatestLosesWrites: [...]")
        reader.direct("let", r"DROP_STATEMENT --before (\w+)")


def test_repositories_and_parquet(tmp_path: Path) -> None:
    with open_site_reader(tmp_path) as reader:
        site = reader.site
        reader.addresses["s3://backups/vault"] = site.repository.replace("/shop", "/vault")
        shutil.copy(next(site.operator.glob("shop/*/repository.key")), site.kit.with_name("shop.key"))
        reader.follow("docs/guide/repositories.md")
        reader.run("unset QUIESCE_KEY_FILE")
        run_sql(reader, f"CREATE DATABASE store; {STORE}")
        reader.run("quiesce backup")
        reader.follow("docs/guide/parquet.md")


def test_restore_and_standby(tmp_path: Path) -> None:
    with open_site_reader(tmp_path) as reader:
        reader.addresses["s3://backups/rehearsal"] = reader.site.s3.address("rehearsal")
        (reader.site.operator / "secret.txt").write_text("a passphrase only for this file")
        with reader.open("docs/guide/restore.md") as follow_up_to:
            follow_up_to("quiesce init")
            reader.run("unset QUIESCE_KEY_FILE")
            follow_up_to("context use shop")
            reader.wait_for("quiesce --context staging doctor", r"warning +backups +Policy nightly is paused")
            reader.wait_for("quiesce --context staging doctor", "has no webhook and no heartbeat")
        with reader.open("docs/guide/standby.md") as follow_up_to:
            follow_up_to("standby promote")
            reader.direct("let", r"TOKEN --after (\S+)")
            reader.direct("let", r"OLD_ID --after (\w+):")
            follow_up_to("snapshots diff")
            reader.wait_for("quiesce status", r"Recovery window: .* to .*\nEarlier timeline")
        reader.run("quiesce context use shop-standby")
        run_sql(reader, "CONNECT orders; INSERT INTO Person SET number = 1000")
