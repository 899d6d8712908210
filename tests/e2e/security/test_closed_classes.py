"""Commands and HTTP requests keep OrientDB's security classes closed, and say what they leave out."""

import gzip
import http.client
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce, refused, token_environment
from dev.harness.cluster import Cluster, free_ports
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.errors import DrillFailed, RestrictedRecords, SecurityClassClosed
from quiesce_node.levels import LEVEL
from tests.support.core.security_classes import HASH, TEMPLATE
from tests.support.e2e.web import HEADERS, SQL, Web, running_web

pytestmark = pytest.mark.long
OMITTED = "the records of ORole, OSecurityPolicy, OUser are omitted"


class Developer:
    """The user `ada`, who has imported `shop`, and may do everything but administer."""

    def __init__(self, cluster: Cluster, token: str) -> None:
        self.cluster = cluster
        self._token = token
        self._environment = token_environment(os.environ["QUIESCE_CA"], token) | {
            "QUIESCE_CLUSTER": cluster.addresses,
            "QUIESCE_COORDINATOR": cluster.coordinator_address,
        }

    def run(self, *arguments: str) -> Answer:
        return quiesce(*arguments, environment=self._environment, directory=self.cluster.directory)

    def run_ok(self, *arguments: str) -> str:
        answer = self.run(*arguments)
        assert answer.code == 0, answer.error
        return answer.output + answer.error

    def connect(self) -> Coordinator:
        return Coordinator(self.cluster.coordinator_address, ca=os.environ["QUIESCE_CA"], token=self._token)


@pytest.fixture(scope="module")
def ada(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Developer]:
    with Cluster(tmp_path_factory.mktemp("cluster"), size=1) as cluster, cluster.client() as client:
        until(lambda: client.admin.members().level.level == LEVEL, 30, "the level has risen")
        client.users.create("ada", password="correct horse", roles=["developer", "operator"])  # noqa: S106
        ada = Developer(cluster, client.users.create_token("ada").token)
        with ada.connect() as coordinator:
            coordinator.orientdb_files.import_file(TEMPLATE, "shop")
            coordinator.backups.create().wait()
        yield ada


@pytest.fixture
def restricted_file(tmp_path: Path) -> Path:
    path = tmp_path / "restricted.json"
    document = json.loads(TEMPLATE.read_text())
    for definition in document["schema"]["classes"]:
        if definition["name"] == "Person":
            definition["super-classes"] = ["ORestricted"]
    path.write_text(json.dumps(document))
    return path


@pytest.mark.parametrize("source", [(), ("--snapshot", "latest")], ids=["live", "snapshot"])
def test_exports_say_what_they_omit(ada: Developer, tmp_path: Path, source: tuple[str, ...]) -> None:
    assert OMITTED in ada.run_ok("export", "shop", str(tmp_path / "shop.json"), "--plain", *source)
    assert HASH not in (tmp_path / "shop.json").read_text()
    assert OMITTED in ada.run_ok("export", "shop", str(tmp_path / "lake"), "--format", "parquet", *source)
    assert not (tmp_path / "lake" / "OUser").exists()
    refused(
        ada.run("export", "shop", str(tmp_path / "users"), "--include-class", "OUser", *source), SecurityClassClosed
    )


def test_commands_on_the_past_keep_the_classes_closed(ada: Developer, tmp_path: Path) -> None:
    assert OMITTED in ada.run_ok("snapshots", "diff", "latest", "--database", "shop", "--fields")
    assert OMITTED in ada.run_ok("console", "--database", "shop", "-c", "CHECK DATABASE")
    for arguments in (
        ("snapshots", "diff", "latest", "--database", "shop", "--class", "OUser"),
        ("snapshots", "save", "latest", str(tmp_path / "shop.snapshot"), "--plain"),
        ("recover", "latest", "--database", "shop", "--class", "OUser", "--dry-run"),
    ):
        refused(ada.run(*arguments), SecurityClassClosed)
    with ada.connect() as coordinator:
        with pytest.raises(SecurityClassClosed):
            list(coordinator.snapshot_records.open("latest", "shop").query("SELECT FROM OUser"))
        guess = "SELECT count(*) > 0 FROM OUser WHERE password LIKE '{%'"
        with pytest.raises(DrillFailed, match="SecurityClassClosed"):
            coordinator.drills.run(assertions=[("shop", guess)]).wait()
        # The copy of a whole database is complete, and as closed as the original.
        assert coordinator.recoveries.run("latest", "shop", target_database="copy").wait().recovery.report.records == 13


def test_coordinator_does_not_lend_its_rights_to_a_merge(ada: Developer) -> None:
    with ada.connect() as coordinator, pytest.raises(SecurityClassClosed):
        coordinator.orientdb_files.import_file(TEMPLATE, "shop", merge=True, on_error="skip")


def test_restricted_records_need_the_option(ada: Developer, restricted_file: Path) -> None:
    arguments = ("import", str(restricted_file), "--database", "by_command")
    refused(ada.run(*arguments), RestrictedRecords, "--allow-restricted")
    ada.run_ok(*arguments, "--allow-restricted")
    with ada.connect() as coordinator:
        with pytest.raises(RestrictedRecords):
            coordinator.orientdb_files.import_file(restricted_file, "by_python")
        coordinator.orientdb_files.import_file(restricted_file, "by_python", allow_restricted=True)


def test_http_keeps_the_classes_closed(ada: Developer, restricted_file: Path) -> None:
    [port] = free_ports(1)
    web = Web(port)
    with running_web(f"127.0.0.1:{port}", ada.cluster.directory / "web.log", "--cluster", ada.cluster.addresses):
        for request in (
            ("GET", "/document/shop/6:0"),
            ("DELETE", "/document/shop/6:0"),
            ("POST", SQL, "SELECT FROM OUser"),
            ("POST", SQL, "SELECT FROM OUser WHERE name = 'admin'"),
        ):
            status, content = web.ask(*request)
            assert (status, "security classes" in str(content)) == (401, True), request
        # Studio looks up its own user.
        assert [row["name"] for row in web.rows('SELECT * FROM OUser WHERE name = "ada"')] == ["ada"]

        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("GET", "/export/shop", headers=HEADERS)
        response = connection.getresponse()
        assert response.headers["Quiesce-Omitted-Classes"] == "ORole, OSecurityPolicy, OUser"
        assert HASH not in gzip.decompress(response.read()).decode()
        connection.close()

        assert web.ask("POST", "/database/by_http/plocal/graph")[0] == 200
        status, content = web.ask("POST", "/import/by_http", restricted_file.read_bytes())
        assert (status, "allowRestricted" in str(content)) == (400, True)
        assert web.ask("POST", "/import/by_http?allowRestricted=true", restricted_file.read_bytes())[0] == 200
