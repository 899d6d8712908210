"""The commands that write files, and how to check each result. Add every new command that writes files."""

import gzip
import json
import ssl
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pyarrow.parquet

from dev.harness.cli import Answer, quiesce, user_environment
from dev.harness.daemon import Daemon
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import read_key_file, read_kit
from quiesce_core.repository.maintenance.recovery_kit import read_authority
from quiesce_node.offline.cluster_layout import read_layout
from tests.support.repository.verification import verify_snapshot

PEOPLE = 300
# The directories of a workspace. Each is a disk of its own.
DISKS = ("work", "home", "backups")
_HOSTS = ("a", "b", "c")


@dataclass(frozen=True)
class Source:
    """A stopped cluster with `PEOPLE` records and one snapshot. Its power is never cut."""

    directory: Path
    snapshot_id: str


@dataclass(frozen=True)
class Workspace:
    """Runs command lines in `root`. They may contain `{source}` and `{snapshot}`."""

    root: Path
    source: Source

    def start(self, line: str) -> Daemon:
        log = self.root.with_suffix(".log")
        process = Daemon(self._split(line), log, directory=self.root, environment=self._build_environment())
        process.start()
        return process

    def attempt(self, line: str) -> Answer:
        return quiesce(*self._split(line), directory=self.root, environment=self._build_environment())

    def run(self, line: str) -> str:
        answer = self.attempt(line)
        assert answer.code == 0, f"quiesce {line}: {answer.output}{answer.error}"
        return answer.output

    def _split(self, line: str) -> list[str]:
        return [word.format(source=self.source.directory, snapshot=self.source.snapshot_id) for word in line.split()]

    def _build_environment(self) -> dict[str, str]:
        environment = user_environment() | {"XDG_CONFIG_HOME": str(self.root / "home/.config")}
        if (key_file := self.root / "work/cluster.key").exists():
            environment["QUIESCE_KEY_FILE"] = str(key_file)
        return environment


@dataclass(frozen=True)
class Command:
    """A command line, and the lines that run before it.

    If the power fails when only the report of success is missing, the repeated command may fail with the words in
    `finished`. Its result must pass `check` in any case.
    """

    line: str
    check: Callable[[Workspace], None]
    finished: str = ""
    before: tuple[str, ...] = ()


def _check_init(workspace: Workspace) -> None:
    directory = workspace.root / "work/sites/shop"
    authority = directory / "certs/ca.crt"
    assert read_kit(directory / "recovery-kit.toml").authority == read_authority(authority.parent)
    _check_keys(workspace, "work/sites/shop/recovery-kit.toml")
    for node_id, host in enumerate(_HOSTS, 1):
        assert tomllib.loads((directory / host / "node.toml").read_text())
        _check_keys(workspace, f"work/sites/shop/{host}/repository.key")
        _check_certificate(directory / host / f"certs/node-{node_id}", authority)
    assert all(path.stat().st_size for path in directory.rglob("*") if path.is_file())
    assert not [*directory.rglob("*.part"), *directory.glob("init.unfinished"), *directory.glob("certs/tmp*")]
    _check_context(workspace, "shop")


def _check_context(workspace: Workspace, name: str) -> None:
    assert json.loads((workspace.root / "home/.config/quiesce/contexts.json").read_text())["current"] == name


def _check_keys(workspace: Workspace, *key_files: str) -> None:
    for name in key_files:
        assert open_repository(workspace.root / "backups/shop", key=read_key_file(workspace.root / name)).encrypted


def _check_certificate(directory: Path, authority: Path) -> None:
    assert (directory / "ca.crt").read_bytes() == authority.read_bytes()
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(directory / "tls.crt", directory / "tls.key")


def _check_issued(workspace: Workspace) -> None:
    _check_certificate(workspace.root / "work/certs/node-1", workspace.root / "work/certs/ca.crt")


def _check_authority(workspace: Workspace) -> None:
    workspace.run(_ISSUE)
    _check_issued(workspace)


def _check_rotation(workspace: Workspace) -> None:
    old_authority = (workspace.root / "work/certs/node-1/ca.crt").read_text()
    assert old_authority in (workspace.root / "work/certs/ca.crt").read_text()
    _check_authority(workspace)
    workspace.run("certs rotate --finish --directory work/certs")
    assert old_authority not in (workspace.root / "work/certs/ca.crt").read_text()


def _check_node(workspace: Workspace, directory: str) -> None:
    report = json.loads(workspace.run(f"nodes check {directory} --extent -o json").splitlines()[-1])
    record_counts = {database["name"]: database["records"] for database in report["extent"]["databases"]}
    assert record_counts["people"] == PEOPLE


def _check_restore(workspace: Workspace) -> None:
    assert read_layout(workspace.root / "work/new/cluster")
    for node_id in (1, 2):
        _check_node(workspace, f"work/new/cluster/node-{node_id}")


def _check_export(workspace: Workspace) -> None:
    records = json.loads(gzip.decompress((workspace.root / "work/people.json.gz").read_bytes()))["records"]
    assert sum(record.get("@class") == "Person" for record in records) == PEOPLE


def _check_parquet(workspace: Workspace) -> None:
    assert json.loads((workspace.root / "work/lake/people/_manifest.json").read_text())
    assert pyarrow.parquet.read_table(workspace.root / "work/lake/people/Person").num_rows == PEOPLE


def _check_saved_snapshot(workspace: Workspace) -> None:
    workspace.run("restore work/people.snapshot --data work/new/cluster --nodes 2")


def _check_copy(workspace: Workspace) -> None:
    verify_snapshot(open_repository(workspace.root / "backups/shop"), workspace.source.snapshot_id)


def _check_deletion(workspace: Workspace) -> None:
    assert not open_repository(workspace.root / "backups/shop").list_snapshots()
    workspace.run("repository check backups/shop")


_SOURCE = "--repository {source}/repository"
_CREATE_AUTHORITY = "certs init --directory work/certs"
_ISSUE = "certs issue node-1 --directory work/certs"
_CREATE_REPOSITORY = "repository init backups/shop --key-file work/cluster.key --recovery-key-file home/recovery.key"
_COPY = "repository copy {source}/repository backups/shop"

COMMANDS = {
    "init": Command(
        f"init shop --host {' --host '.join(_HOSTS)} --repository backups/shop --directory work/sites/shop",
        _check_init,
        finished="has already finished",
    ),
    "context": Command("context use local", lambda workspace: _check_context(workspace, "local")),
    "authority": Command(_CREATE_AUTHORITY, _check_authority, finished="already exists"),
    "certificate": Command(_ISSUE, _check_issued, before=(_CREATE_AUTHORITY, _ISSUE)),
    "authority-rotation": Command(
        "certs rotate --directory work/certs",
        _check_rotation,
        finished="already contains two authorities",
        before=(_CREATE_AUTHORITY, _ISSUE),
    ),
    "authority-from-kit": Command(
        "certs rotate --directory work/certs --from-kit home/shop/recovery-kit.toml",
        _check_rotation,
        before=(_CREATE_AUTHORITY, _ISSUE, "init shop --host db1 --repository backups/shop --directory home/shop"),
    ),
    "repository": Command(
        _CREATE_REPOSITORY,
        lambda workspace: _check_keys(workspace, "work/cluster.key", "home/recovery.key"),
        finished="a repository already exists",
    ),
    "new-key": Command(
        "repository keys add backups/shop home/keys/auditor.key --label auditor",
        lambda workspace: _check_keys(workspace, "work/cluster.key", "home/keys/auditor.key"),
        before=(_CREATE_REPOSITORY,),
    ),
    "key-rotation": Command(
        "repository keys rotate backups/shop home/new.key --yes",
        lambda workspace: _check_keys(workspace, "work/cluster.key", "home/new.key"),
        before=(_CREATE_REPOSITORY,),
    ),
    "kit": Command(
        "repository kit write home/safe/kit.toml --repository backups/shop",
        lambda workspace: _check_keys(workspace, "home/safe/kit.toml"),
        before=(_CREATE_REPOSITORY,),
    ),
    "restore": Command(
        f"restore latest {_SOURCE} --data work/new/cluster --nodes 2", _check_restore, finished="is not empty"
    ),
    "salvage": Command(
        "nodes salvage {source}/node-1 --data work/new/node --yes",
        lambda workspace: _check_node(workspace, "work/new/node"),
        finished="is not empty",
    ),
    "export": Command(
        f"export people work/people.json.gz --snapshot latest {_SOURCE}", _check_export, finished="already exists"
    ),
    "parquet": Command(
        f"export people work/lake/people --format parquet --overwrite --snapshot latest {_SOURCE}", _check_parquet
    ),
    "save": Command(
        f"snapshots save latest work/people.snapshot {_SOURCE}", _check_saved_snapshot, finished="already exists"
    ),
    "copy": Command(_COPY, _check_copy),
    "delete": Command(
        "snapshots delete {snapshot} --repository ./backups/shop --force --yes",
        _check_deletion,
        finished="UnknownSnapshot",
        before=(_COPY,),
    ),
}
