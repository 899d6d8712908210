"""The findings of `quiesce nodes check`, and that it changes no byte of the directory."""

import json
import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from dev.harness.reference_segments import encode_segments
from quiesce.errors import DamagedLog, DamagedStore, DirectoryInUse, FileUnusable, QuiesceError, Scope
from quiesce.v1.databases_pb2 import ClassDefinition, Database, RecordCluster
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.orientdb.sections import sort_super_classes_first
from quiesce_core.records.links import collect_property_types
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_node.data_directory import DataDirectory, read_identity
from quiesce_node.offline.check import DirectoryCheckResult, check_data_directory, measure_extent
from quiesce_node.offline.check_files import NON_DATA_FILES, Findings, check_raft_log
from quiesce_node.store import CheckpointReader, Store, StoreLoader, keys
from quiesce_node.store.engine import META, PAGES, Batch, Engine
from quiesce_node.store.provenance import PROVENANCE_FILE, read_provenance
from quiesce_node.store.rocksdb_files import check_manifest
from quiesce_node.store.store import StoreFileSystem, find_current_directory
from quiesce_node.worker.walk import compute_store_content_id
from tests.support.nodes.damages import INCONSISTENCIES, alter_store, flip_bit, set_row
from tests.support.nodes.directories import KilledNode, make_killed_node, start_state
from tests.support.nodes.entries import dump_store

pytestmark = [pytest.mark.extended, pytest.mark.disk]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> KilledNode:
    return make_killed_node(tmp_path_factory.mktemp("node"))


@pytest.fixture
def node(made: KilledNode, tmp_path: Path) -> Path:
    return Path(shutil.copytree(made.path, tmp_path / "node"))


def run_check(node: Path, *, deep: bool = True) -> DirectoryCheckResult:
    return check_data_directory(DataDirectory(node), deep=deep, progress=lambda *_: None)


def list_findings(node: Path) -> list[str]:
    return [finding.to_text() for finding in run_check(node).findings.listed]


def read_tree(directory: Path) -> dict[str, tuple[int, bytes]]:
    return {
        str(path): (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in directory.rglob("*")
    }


@pytest.mark.parametrize("deep", [True, False])
def test_healthy_node_passes_and_is_unchanged(made: KilledNode, node: Path, deep: bool) -> None:
    before = read_tree(node)
    seen = run_check(node, deep=deep)
    assert read_tree(node) == before
    assert seen.findings.count == 0
    assert seen.findings.notes == []
    assert seen.log.last == (made.entries[-1].index, 2)
    assert (seen.log.entries, seen.log.segments > 3, seen.log.vote) == (len(made.entries), True, 1)
    assert seen.applied == (made.entries[-1].index, 2)
    assert seen.checkpoints == [made.epoch]
    assert seen.membership is not None
    assert [node.node_id for node in seen.membership.nodes] == [1, 2, 3]
    # Records: 60 people and 59 notes. Index entries: two per person, plus nine topics.
    expected = (119, 129, 60) if deep else (0, 0, 0)
    assert (seen.content.records, seen.content.entries, seen.content.outcomes) == expected


def test_torn_tail_is_noted_but_is_no_damage(node: Path) -> None:
    last = max((node / "raft").glob("*.log"))
    whole = last.read_bytes()
    last.write_bytes(whole[:-7])
    wal = max((node / "store").rglob("*.log"), key=lambda path: path.stat().st_size)
    wal.write_bytes(wal.read_bytes()[:-3])
    before = read_tree(node)
    seen = run_check(node)
    assert read_tree(node) == before
    assert seen.findings.count == 0
    assert [str(last) in note and "crash" in note for note in seen.findings.notes].count(True) == 1
    assert [str(wal) in note and "crash" in note for note in seen.findings.notes].count(True) == 1


def test_all_damage_is_listed_not_only_the_first(node: Path) -> None:
    logs = sorted((node / "raft").glob("*.log"))
    tables = sorted((node / "store").rglob("*.sst"))
    damaged = [logs[0], logs[2], *tables[:3], node / "log_position", node / "identity.json"]
    for path in damaged:
        data = bytearray(path.read_bytes())
        # The middle of a small table may be its filter, which is not examined.
        data[3 if path.suffix == ".sst" else len(data) // 2] ^= 1
        path.unlink()
        path.write_bytes(data)
    seen = run_check(node)
    places = {finding.location for finding in seen.findings.listed}
    missed = {path for path in damaged if str(path) not in places}
    # If the keys of two damaged tables overlap, RocksDB reports one of them.
    assert missed < set(tables[:3])
    assert {finding.reason for finding in seen.findings.listed} == {DamagedLog.reason, DamagedStore.reason}


def test_many_findings_are_counted_and_some_listed(node: Path) -> None:
    alter_store(node, lambda engine, batch: engine.delete_range(batch, PAGES, b"", b"\xff" * 18))
    seen = run_check(node)
    # One finding for each of the 119 records. The list is capped at 100.
    assert seen.findings.count == 119
    assert len(seen.findings.listed) == 100


@pytest.mark.parametrize(("alter", "said"), INCONSISTENCIES)
def test_inconsistent_content_is_found(node: Path, alter: Callable[[Engine, Batch], None], said: list[str]) -> None:
    alter_store(node, alter)
    texts = list_findings(node)
    for words in said:
        assert any(words in text for text in texts), texts
    assert all("store-1" in text for text in texts)


def test_log_of_another_store_is_found(node: Path) -> None:
    alter_store(node, set_row(META, keys.APPLIED, keys.APPLIED_VALUE.pack(40, 9, 0)))
    assert any("entry 40 has term 2" in text for text in list_findings(node))


@pytest.mark.parametrize("lost", ["table", "manifest", "store"])
def test_missing_files_are_found(node: Path, lost: str) -> None:
    store = node / "store" / "store-1"
    if lost == "table":
        gone = min(store.glob("*.sst"))
        gone.unlink()
    elif lost == "manifest":
        gone = next(store.glob("MANIFEST-*"))
        gone.unlink()
    else:
        (node / "store" / "store-3").mkdir()
        gone = store
        shutil.rmtree(gone)
    assert any(gone.name in text for text in list_findings(node))


def test_check_command(node: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from quiesce_cli.terminal.commands.cluster.check import check_node

    assert check_node.main([str(node)], standalone_mode=False, obj=_output("json")) == 0
    facts = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert facts["intact"] is True
    assert facts["last_index"] == run_check(node).log.last[0]
    assert facts["content"]["records"] == 119
    last = min((node / "raft").glob("*.log"))
    last.write_bytes(last.read_bytes()[:-1])
    assert check_node.main([str(node)], standalone_mode=False, obj=_output()) == DamagedLog.exit_code
    text = capsys.readouterr().out
    assert f"DAMAGED: {last} at byte" in text
    assert "quiesce nodes replace" in text
    check_node.main([str(node), "--extent"], standalone_mode=False, obj=_output("json"))
    facts = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (facts["intact"], facts["findings"]["listed"][0]["reason"]) == (False, "DAMAGED_LOG")
    holder = DataDirectory(node)
    holder.lock()
    with pytest.raises(DirectoryInUse):
        check_node.main([str(node)], standalone_mode=False, obj=_output())
    holder.unlock()
    with pytest.raises(FileUnusable):
        check_node.main([str(node.parent)], standalone_mode=False, obj=_output())
    assert not (node.parent / "lock").exists()


def _output(form: str = "text") -> object:
    from quiesce_cli.terminal.output import Output

    return Output(output_format=form)


DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
BLOB = RecordKind.RECORD_KIND_BLOB


def load_documents(path: Path, bodies: list[bytes]) -> Path:
    """Build a store that contains the given records in a single database and record cluster."""
    loader = StoreLoader(path)
    database = Database(
        id=3,
        name="people",
        clusters=[RecordCluster(id=7, name="person")],
        classes=[ClassDefinition(name="Person", cluster_ids=[7], default_cluster_id=7)],
    )
    database_id = loader.add_database(database)
    rows = [(position, 1, DOCUMENT, body) for position, body in enumerate(bodies)]
    rows.append((len(bodies), 1, BLOB, b'"#900:1"'))
    loader.load_records(database_id, 7, encode_segments(rows))
    loader.finish(5, 1, lambda _count: None)
    return path


def person(friend: str, kind: str = "x") -> bytes:
    types = f',"@fieldTypes":"friend={kind}"' if kind else ""
    return f'{{"@class":"Person","friend":"{friend}"{types}}}'.encode()


def test_dangling_links_are_counted_and_link_like_strings_are_not(tmp_path: Path) -> None:
    bodies = [person("#7:1"), person("#7:99"), person("#-1:-1"), person("#40000:1"), person("#7:98", kind="")]
    store = Store(load_documents(tmp_path / "store", bodies))
    try:
        store.create_checkpoint(tmp_path / "checkpoint")
    finally:
        store.close()
    extent = measure_extent(tmp_path / "checkpoint", lambda _done: None)
    [people] = extent.databases
    # Five documents and a blob. Only #7:1 resolves, and "#7:98" is a plain string because it has no link type.
    assert (people.name, people.records, people.links, people.dangling_links) == ("people", 6, 1, 3)
    with CheckpointReader(tmp_path / "checkpoint") as reader:
        assert extent.content_id == compute_store_content_id(reader)


def test_changed_body_changes_content_id(tmp_path: Path) -> None:
    ids = set()
    for number, friend in enumerate(("#7:0", "#7:1")):
        store = Store(load_documents(tmp_path / f"store-{number}", [person(friend)]))
        try:
            store.create_checkpoint(tmp_path / f"checkpoint-{number}")
        finally:
            store.close()
        ids.add(measure_extent(tmp_path / f"checkpoint-{number}", lambda _done: None).content_id)
    assert len(ids) == 2


def test_superclasses_come_first_whatever_the_order() -> None:
    classes = [
        ClassDefinition(name="C", super_classes=["B"]),
        ClassDefinition(name="A", super_classes=["Missing"]),
        ClassDefinition(name="B", super_classes=["A"]),
    ]
    assert [one.name for one in sort_super_classes_first(classes)] == ["A", "B", "C"]
    classes[1].properties.add(name="friend", type="LINK")
    assert collect_property_types(classes)["C"] == {"friend": "LINK"}


FLIPS = int(os.environ.get("FLIPS", "24"))
# Files whose content is irrelevant, such as lock files.
IGNORED_FILES = ("lock",)


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> KilledNode:
    return make_killed_node(tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="module")
def truth(killed: KilledNode, tmp_path_factory: pytest.TempPathFactory) -> object:
    copy = Path(shutil.copytree(killed.path, tmp_path_factory.mktemp("truth") / "node"))
    state = start_state(copy)
    try:
        return dump_store(state.store, progress=True)
    finally:
        state.close()


def files(directory: Path) -> list[Path]:
    found = [path.relative_to(directory) for path in sorted(directory.rglob("*")) if path.is_file()]
    return [
        path
        for path in found
        if path.name not in IGNORED_FILES
        and not (
            path.parts[0] in ("store", "checkpoints") and len(path.parts) > 2 and NON_DATA_FILES.fullmatch(path.name)
        )
    ]


def copy_node(killed: KilledNode, target: Path) -> Path:
    """Copy the node's directory. Table files are hard-linked instead of copied."""

    def copy(source: str, path: str) -> str:
        if source.endswith(".sst"):
            os.link(source, path)
        else:
            shutil.copyfile(source, path)
        return path

    return Path(shutil.copytree(killed.path, target, copy_function=copy))


def test_fixture_has_every_kind_of_file(killed: KilledNode) -> None:
    kinds = {path.parts[0] if len(path.parts) == 1 else path.parts[0] + path.suffix for path in files(killed.path)}
    assert kinds >= {"identity.json", "log_position", "raft.log", "store.sst", "store.log", "store", "checkpoints.sst"}
    assert len(list((killed.path / "raft").glob("*.log"))) > 3
    assert len(list((killed.path / "store").rglob("*.sst"))) > 4


def test_bit_flips_in_node_metadata_files(killed: KilledNode, tmp_path: Path) -> None:
    node = copy_node(killed, tmp_path / "node")
    data = DataDirectory(node)

    def refused(path: Path) -> bool:
        if path.name.startswith("MANIFEST") or (path.name == "CURRENT" and path.parent.name != "store"):
            check_manifest(path.parent)
        elif path.name == "CURRENT":
            find_current_directory(path.parent)
        elif path.name == "log_position":
            data.read_log_position()
        elif path.name == PROVENANCE_FILE:
            read_provenance(path.parent, StoreFileSystem())
        else:
            read_identity(node)
        return False

    small = [path for path in files(node) if path.suffix not in (".sst", ".log")]
    assert {path.name.rstrip("0123456789") for path in small} == {
        "CURRENT",
        "MANIFEST-",
        PROVENANCE_FILE,
        "identity.json",
        "log_position",
    }
    for name in small:
        path = node / name
        sound = path.read_bytes()
        # The steps are odd, so that they hit every bit position within a byte.
        step = 1 if len(sound) < 100 else 5 if len(sound) < 1000 else 61
        for bit in range(0, 8 * len(sound), step):
            flip_bit(path, bit)
            with pytest.raises((QuiesceError, MalformedObject)):
                refused(path)
            flip_bit(path, bit)


def test_bit_flips_in_log(killed: KilledNode, tmp_path: Path) -> None:
    node = copy_node(killed, tmp_path / "node")
    rng = random.Random(3)
    for path in sorted((node / "raft").glob("*.log")):
        for bit in rng.sample(range(8 * path.stat().st_size), FLIPS):
            flip_bit(path, bit)
            findings = Findings()
            _, recovered = check_raft_log(node / "raft", findings)
            assert recovered is None
            assert [finding.location for finding in findings.listed] == [str(path)], f"bit {bit} of {path.name}"
            flip_bit(path, bit)


@pytest.mark.long
def test_bit_flips_in_tables_and_wals(killed: KilledNode, truth: object, tmp_path: Path) -> None:
    rng = random.Random(FLIPS)
    candidates = [path for path in files(killed.path) if path.parts[0] != "raft" and path.suffix in (".sst", ".log")]
    candidates = [path for path in candidates if (killed.path / path).stat().st_size]
    for number in range(FLIPS):
        name = candidates[number % len(candidates)]
        # Half of the bits are in the last part, which holds no records.
        size = 8 * (killed.path / name).stat().st_size
        bit = rng.randrange(size) if number % 2 else rng.randrange(max(0, size - 8 * 1100), size)
        node = copy_node(killed, tmp_path / str(number))
        flip_bit(node / name, bit)
        what = f"bit {bit} of {name}"
        found = check_data_directory(DataDirectory(node), deep=True, progress=lambda *_: None).findings
        # Filters and properties of tables are not examined: if nothing was found, the node must start with everything.
        problem = find_discrepancy(node, truth, may_refuse=found.count > 0)
        assert problem is None, f"{what}: {problem}"
        shutil.rmtree(node)


def find_discrepancy(node: Path, truth: object, *, may_refuse: bool) -> str | None:
    """Start a node on its directory, and return what is wrong with its content, or None."""
    try:
        state = start_state(node)
    except QuiesceError as error:
        return None if may_refuse and error.scope is Scope.NODE else str(error)
    try:
        return None if dump_store(state.store, progress=True) == truth else "it serves something else"
    except QuiesceError as error:
        return None if may_refuse and error.scope is Scope.NODE else str(error)
    finally:
        state.close()
