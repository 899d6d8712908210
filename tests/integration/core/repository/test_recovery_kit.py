"""The recovery kit opens its repositories even if their key objects are lost, and the doctor detects an old kit."""

import json
import re
import shlex
import shutil
from pathlib import Path

import msgspec
import pytest
import yaml

from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from quiesce.errors import DamagedObject, ExitCode, FileUnusable, RepositoryKeyRequired, RepositoryUnusable
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_cli.terminal.main import run
from quiesce_coordinator.config import KEYS
from quiesce_coordinator.health.conditions import Condition, ConditionKind
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import HealthState
from quiesce_core.daemon.configuration import read_toml
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import read_key_file, read_kit
from quiesce_core.repository.keys.keys import create_repository
from quiesce_core.repository.maintenance.recovery_kit import (
    check_receipts,
    ensure_cluster_key,
    restore_key_objects,
    write_authority,
)
from quiesce_core.repository.storage.format_file import FormatFile, encode_format_file
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE
from quiesce_core.server.certificates import issue_certificate
from quiesce_core.server.signed_tokens import sign_token, verify_token
from tests.support.company_certificates import create_root
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import sample

Capture = pytest.CaptureFixture[str]
KIT = Path("kit.toml")
pytestmark = pytest.mark.usefixtures("no_power_is_lost", "site")


def run_ok(command: str, key_file: str | Path = "cluster.key") -> None:
    assert run_with_key(command, key_file) == 0


def run_with_key(command: str, key_file: str | Path) -> int:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(KEY_FILE_VARIABLE, str(key_file))
        return run(shlex.split(command))


def back_up(snapshot_id: str, repository: str = "main", key_file: str | Path = "cluster.key") -> None:
    store = build_sample_store(pages=1, per_page=3)
    store.put(1, 3, 0, json.dumps({"name": snapshot_id}).encode())
    take_snapshot(store, open_repository(repository, key=read_key_file(Path(key_file))), snapshot_id)


def verify_with_kit(snapshot_id: str, repository: str = "main") -> None:
    verify_snapshot(open_repository(repository, key=read_key_file(KIT)), snapshot_id)


def keep_only_snapshots(repository: str) -> None:
    for path in Path(repository).iterdir():
        if path.name not in ("packs", "tables", "snapshots"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def replace_cluster_key() -> None:
    """Follow the guide's steps for a leaked key of the cluster."""
    run_ok("repository keys add main new.key --label cluster")
    run_ok(f"repository keys rotate main {KIT} --yes", "new.key")


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """The working directory. All tests have the same path, because the kit has the addresses of its repositories."""
    directory, template = (tmp_path_factory.getbasetemp() / name for name in ("kit-site", "kit-template"))
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.delenv(KEY_FILE_VARIABLE, raising=False)
    if not template.exists():
        build_site()
        shutil.copytree(directory, template)
    shutil.copytree(template, directory, dirs_exist_ok=True)


def build_site() -> None:
    """Create an authority, the repositories `main` and `copy` with different keys and one snapshot, and a kit."""
    for name in ("main", "copy"):
        run_ok(
            f"repository init {name} --key-file {name}.key --recovery-key-file {name}-recovery.key --compression lz4"
        )
    Path("cluster.key").write_text(Path("main.key").read_text() + Path("copy.key").read_text())
    back_up("s1")
    run_ok("repository copy main ./copy")
    run_ok("certs init")
    run_ok(
        f"repository kit write {KIT} --repository main --repository offsite=copy --certs certs "
        "--key-file main-recovery.key"
    )


@pytest.mark.extended
@pytest.mark.parametrize("repository", ["main", "copy", "moved"])
def test_kit_reads_a_repository_without_format_file_and_keys(repository: str) -> None:
    if repository == "moved":
        Path("copy").rename(repository)
    keep_only_snapshots(repository)
    for command in (
        "snapshots list --repository ./{}",
        "repository check ./{} --snapshot latest",
        "restore latest --repository ./{} --data restored",
        "export world out.json --snapshot latest --repository ./{}",
        "repository check {} --read-data 100%",
    ):
        run_ok(command.format(repository), KIT)
    assert {path.name for path in Path(repository).iterdir()} == {"packs", "tables", "snapshots"}


@pytest.mark.parametrize(
    "command",
    [
        "status --repository ./main",
        "snapshots --repository ./main",
        "repository check ./main --snapshot latest",
        "repository keys list main",
        "restore latest --repository ./main --data restored --dry-run",
    ],
)
def test_key_file_option_overrides_the_variable(command: str) -> None:
    assert run_with_key(f"{command} --key-file {KIT}", "copy.key") == 0
    assert run_with_key(f"{command} --key-file copy.key", KIT) == RepositoryKeyRequired.exit_code


@pytest.mark.parametrize("loss", ["format.json", "keys", "both", "damaged format.json"])
def test_repair_with_the_kit_lets_backups_continue(loss: str, capsys: Capture) -> None:
    if loss == "both":
        keep_only_snapshots("main")
    elif loss == "keys":
        shutil.rmtree("main/keys")
    elif loss == "format.json":
        Path("main/format.json").unlink()
    else:
        Path("main/format.json").write_text("{")
    with pytest.raises(RepositoryUnusable, match="it is read-only"):
        back_up("s2", key_file=KIT)
    assert run_with_key("snapshots list --repository ./main", "main-recovery.key") != 0
    if not loss.startswith("damaged"):
        message = " ".join(capsys.readouterr().err.split())
        assert re.search(r"missing.*recovery kit.*`quiesce repository repair", message)
    run_ok("repository repair main", KIT)
    objects = sorted(Path("main").rglob("*"))
    assert restore_key_objects(read_kit(KIT), "main", 5) == []
    assert sorted(Path("main").rglob("*")) == objects
    back_up("s2")
    run_ok("repository check ./main --snapshot s2", "main-recovery.key")
    assert find_kit_problems() == []
    assert open_repository("main", key=read_key_file(KIT)).compression == "lz4"


@pytest.mark.extended
@pytest.mark.xdist_group("s3")
def test_kit_repairs_a_locked_bucket(s3: S3Server) -> None:
    address = s3.address("kit", bucket=LOCKED_BUCKET)
    client = s3.client()
    run_ok(f"repository init {address} --key-file main.key --recovery-key-file main-recovery.key --lock-days 1")
    run_ok(f"repository kit write {KIT} --repository locked={address}")
    back_up("s1", address)
    for stored_object in client.list_objects_v2(Bucket=LOCKED_BUCKET, Prefix="kit/")["Contents"]:
        if stored_object["Key"].split("/")[1] not in ("packs", "tables", "snapshots"):
            client.delete_object(Bucket=LOCKED_BUCKET, Key=stored_object["Key"])
    verify_with_kit("s1", address)
    run_ok(f"repository repair {address}", KIT)
    back_up("s2", address)
    run_ok(f"repository check {address} --snapshot s2 --locks")


@pytest.mark.extended
@pytest.mark.xdist_group("s3")
def test_init_requires_the_locks_of_its_repositories(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    def read_minimum(directory: str) -> object:
        return read_toml(Path(directory, "a", "coordinator.toml"), KEYS)["min_lock_days"]

    monkeypatch.setenv("XDG_CONFIG_HOME", str(Path.cwd()))
    main, copy = (s3.address(name, bucket=LOCKED_BUCKET) for name in ("required", "required-copy"))
    run_ok(f"init shop --host a --repository {main} --repositories offsite={copy} --lock-days 2")
    assert read_minimum("shop") == {"default": 2, "offsite": 2}

    kit = Path("shop/recovery-kit.toml")
    repository = open_repository(main, key=read_key_file(kit))
    draft, _ = take_snapshot(build_sample_store(pages=1, per_page=3), repository, "s1", publish=False)
    repository.publish_manifest(msgspec.structs.replace(draft, cluster_name="shop"))
    run_ok(f"init trial --from-kit {kit} --staging --host a --repository ./trial-backups")
    assert read_minimum("trial") == {"source": 2}
    # The minimum comes from the kit, even if an intruder has removed the locks from a format file.
    weakened = FormatFile(open_repository(copy, key=read_key_file(kit)).protection._replace(lock_days=0))
    s3.client().put_object(Bucket=LOCKED_BUCKET, Key="required-copy/format.json", Body=encode_format_file(weakened))
    run_ok(f"init --from-kit {kit} --kubernetes --directory release")
    assert yaml.safe_load(Path("release/values.yaml").read_text())["minLockDays"] == {"default": 2, "offsite": 2}
    # A directory cannot lock anything.
    run_ok(f"init --from-kit {kit} --repositories offsite=./tape --directory rebuilt")
    assert read_minimum("rebuilt") == {"default": 2}
    printed = capsys.readouterr()
    assert "tape cannot lock objects" in printed.err
    assert re.findall(r"quiesce repository accept (\w+)", printed.out) == ["offsite"]

    new_kit = Path("rebuilt/recovery-kit.toml")
    assert new_kit.read_text().count("NOT LOCKED") == 1
    run_ok(f"repository kit show {new_kit}")
    assert "tape (encrypted, not locked)" in capsys.readouterr().out
    # The format file still has the lock period, as in a downloaded copy of the bucket, and the new kit accepts it.
    run_ok("snapshots list --repository ./tape", new_kit)


def test_kit_does_not_mistake_an_empty_directory_for_its_repository() -> None:
    """A mount may be missing."""
    shutil.rmtree("main")
    assert run_with_key("repository repair main", KIT) != 0
    assert not Path("main").exists()
    restore_key_objects(read_kit(KIT), "main", 5, name="default")
    back_up("s2")
    verify_with_kit("s2")


def test_old_kit_works_while_the_key_objects_exist() -> None:
    run_ok(f"repository keys rotate main {KIT} --yes")
    replace_cluster_key()
    back_up("s2", key_file="new.key")
    verify_with_kit("s2")
    key = ensure_cluster_key(read_kit(KIT), "main", 5)
    assert key not in KIT.read_text()
    verify_snapshot(open_repository("main", key=key), "s2")
    assert ensure_cluster_key(read_kit(KIT), "copy", 5) == Path("copy.key").read_text().strip()


def test_old_kit_without_key_objects_reads_old_snapshots_and_revives_no_key() -> None:
    replace_cluster_key()
    back_up("s2", key_file="new.key")
    keep_only_snapshots("main")
    verify_with_kit("s1")
    with pytest.raises(DamagedObject, match="use a newer kit"):
        verify_with_kit("s2")
    with pytest.raises(RepositoryUnusable, match="master key that is not in the recovery kit"):
        restore_key_objects(read_kit(KIT), "main", 5)
    assert not Path("main/keys").exists()


def test_new_kit_has_the_rotated_keys() -> None:
    replace_cluster_key()
    back_up("s2", key_file="new.key")
    run_ok(f"repository kit write {KIT}", "new.key")
    keep_only_snapshots("main")
    run_ok("repository repair main", KIT)
    back_up("s3", key_file="new.key")
    verify_with_kit("s2")
    with pytest.raises(RepositoryKeyRequired):
        back_up("s4")


def test_revoked_kit_does_not_get_its_keys_back() -> None:
    run_ok("repository keys add main new.key --label cluster")
    run_ok("repository keys rotate main new-recovery.key --yes", "new.key")
    for command in ("repository repair main", f"repository keys test main {KIT}"):
        assert run_with_key(command, KIT) == RepositoryUnusable.exit_code
    assert run_with_key(f"repository keys rotate main {KIT} --yes", "new.key") == FileUnusable.exit_code


def test_kit_ignores_key_objects_from_before_its_rotation() -> None:
    shutil.copytree("main/keys", "old-keys")
    run_ok(f"repository keys rotate main {KIT} --yes")
    back_up("s2")
    run_ok(f"repository kit write {KIT}")
    shutil.rmtree("main/keys")
    Path("old-keys").rename("main/keys")
    verify_with_kit("s2")
    master_keys = read_kit(KIT).repositories[0].master_keys
    assert run_with_key(f"repository kit write {KIT}", "cluster.key") == ExitCode.ATTENTION
    assert read_kit(KIT).repositories[0].master_keys == master_keys


@pytest.mark.parametrize("impostor", ["plain", "plain without format file", "copy"])
def test_kit_refuses_another_repository_at_its_address(impostor: str) -> None:
    take_snapshot(build_sample_store(pages=1), open_repository("plain", create=True), "s1")
    shutil.rmtree("main")
    Path(impostor.partition(" ")[0]).rename("main")
    if impostor.endswith("file"):
        keep_only_snapshots("main")
    with pytest.raises(RepositoryUnusable):
        verify_with_kit("s1")
    assert run_with_key("restore latest --repository ./main --data restored", KIT) == RepositoryUnusable.exit_code
    if impostor == "plain":
        assert run(["repository", "kit", "write", str(KIT), "--repository", "main"]) != 0
    assert read_kit(KIT).repositories[0].encrypted


def test_kit_opens_a_plain_repository_that_it_lists() -> None:
    take_snapshot(build_sample_store(pages=1), open_repository("plain", create=True), "s1")
    assert run(["repository", "kit", "write", str(KIT), "--repository", "tape=plain"]) == 0
    keep_only_snapshots("plain")
    run_ok("repository check ./plain --snapshot s1", KIT)


def test_rotation_lists_kept_and_removed_keys(capsys: Capture) -> None:
    run_ok("repository keys add main auditor.key --label auditor")
    capsys.readouterr()
    run_ok(f"repository keys rotate main {KIT} --yes")
    text = " ".join(capsys.readouterr().out.split())
    assert re.search(r"stay valid: the cluster's key in cluster.key.*kit.toml.*removed: \w{8} \(auditor\)\.", text)


def test_kit_is_private_and_only_the_kit_has_its_secrets(capsys: Capture) -> None:
    assert KIT.stat().st_mode & 0o777 == 0o600
    run_ok(f"repository kit show {KIT}")
    run_ok(f"repository kit write {KIT} --output json")
    kit = read_kit(KIT)
    shown = "".join(capsys.readouterr()) + repr(kit) + repr(read_key_file(KIT))
    for repository in kit.repositories:
        objects = open_repository(repository.address, key=repository.recovery_key).objects
        shown += "".join(objects.get(info.name).decode() for info in objects.list_objects("kits"))
    secrets = re.findall(r"[A-Z2-7]{4}(?:-[A-Z2-7]{4}){7}|[\w+/]{64}", KIT.read_text())
    assert len(secrets) > 6
    assert not [secret for secret in secrets if secret in shown]


def test_kit_never_loses_a_secret() -> None:
    kit = read_kit(KIT)
    Path("copy").rename("unreachable")
    Path("certs").rename("elsewhere")
    assert run_with_key(f"repository kit write {KIT}", "cluster.key") == ExitCode.ATTENTION
    assert (read_kit(KIT).repositories, read_kit(KIT).authority) == (kit.repositories, kit.authority)
    assert not list(Path().glob("kit.*.toml"))
    run_ok(f"repository kit write {KIT} --remove offsite")
    [previous_file] = Path().glob("kit.*.toml")
    assert read_kit(previous_file).repositories == kit.repositories
    assert run_with_key("repository kit write main.key --repository main", "cluster.key") == FileUnusable.exit_code


def test_authority_of_the_kit_issues_certificates() -> None:
    authority = read_kit(KIT).authority
    assert authority
    write_authority(authority, Path("restored"))
    issue_certificate(Path("restored"), "node-1", Path("node-1"), days=1)
    assert Path("node-1/ca.crt").read_bytes() == Path("certs/ca.crt").read_bytes()
    run_ok("certs init --directory other")
    with pytest.raises(FileUnusable, match="another certificate authority"):
        write_authority(authority, Path("other"))


def kit_covers(certificates: Path) -> bool:
    """Return whether a coordinator with this directory of certificates considers the kit's authority current."""
    repository = open_repository("main", key=read_key_file(KIT))
    [receipt] = check_receipts(repository, "main", (certificates / "ca.crt").read_bytes()).receipts
    return receipt.has_authority


def test_kit_follows_an_authority_whose_key_we_do_not_have() -> None:
    root = create_root(Path("pki"))
    company = root.issue_intermediate("Issuing 1").issue_leaf("daemon").install(Path("company"))
    assert not kit_covers(company)
    run_ok(f"repository kit write {KIT} --certs company")
    assert kit_covers(company)
    assert "PRIVATE KEY" not in KIT.read_text()
    assert run_with_key(f"certs rotate --directory certs --from-kit {KIT}", KIT) == FileUnusable.exit_code

    intermediate = root.issue_intermediate("Issuing 2")
    intermediate.issue_leaf("daemon").install(company, trusted=[root, intermediate])
    assert kit_covers(company)

    create_root(Path("pki"), "Next Root").issue_leaf("daemon").install(company)
    assert not kit_covers(company)
    run_ok(f"repository kit write {KIT}")
    assert kit_covers(company)


def test_kit_needs_the_key_of_our_own_authority() -> None:
    issue_certificate(Path("certs"), "node-1", Path("node-1"), days=1)
    assert run_with_key(f"repository kit write {KIT} --certs node-1", "cluster.key") == FileUnusable.exit_code


def test_site_is_rebuilt_from_a_kit_without_the_authoritys_key(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(Path("config").absolute()))
    company = create_root(Path("pki")).issue_intermediate("Issuing").issue_leaf("daemon").install(Path("company"))
    capsys.readouterr()
    run_ok(f"repository kit write {KIT} --certs company")
    run_ok(f"init shop --from-kit {KIT} --host db1")
    printed = "".join(capsys.readouterr())
    assert "temporary authority" in printed
    assert printed.count("forge every snapshot") == 2
    assert "cluster administrator" not in printed

    # The nodes work at once, and accept the company's certificates, so that these can be installed one by one.
    node = Path("shop/db1/certs/node-1")
    for signer in (node, company):
        verify_token(sign_token(signer / "tls.crt", signer / "tls.key"), (node / "ca.crt").read_bytes())
    assert read_kit(Path("shop/recovery-kit.toml")).authority == read_kit(KIT).authority


def test_kit_with_the_authoritys_key_warns_that_it_grants_access() -> None:
    assert "cluster administrator" in read_kit(KIT).describe_secrecy()


def test_truncated_or_mistyped_kit_is_refused() -> None:
    text = KIT.read_text()
    kit = read_kit(KIT)
    for length in sample(range(30, len(text) - 1), 7):
        KIT.write_text(text[:length])
        with pytest.raises(FileUnusable, match="damaged"):
            read_kit(KIT)
    master_key = kit.repositories[1].master_keys[0]
    KIT.write_text(text.replace(master_key, ("B" if master_key[0] == "A" else "A") + master_key[1:]))
    with pytest.raises(FileUnusable, match="master key 1 of repository offsite has a typing error"):
        read_kit(KIT)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-16-le", "cp1252"])
def test_windows_encodings_and_retyped_keys_are_accepted(encoding: str) -> None:
    key = Path("main-recovery.key").read_text().strip()
    kit = read_kit(KIT)
    KIT.write_text(KIT.read_text(), encoding, newline="\r\n")
    assert read_kit(KIT) == kit
    for typed_key in (
        key,
        key.lower(),
        f" {key.replace('-', ' ')} ",
        key.replace("-", ""),
        key.replace("-", "\N{EN DASH}"),
        key.translate(str.maketrans("OILB", "0118")),
        f"{key[:22]}\n{key[22:]}",
    ):
        Path("typed").write_text(f"{typed_key}\n\n", encoding, newline="\r\n")
        open_repository("main", key=read_key_file(Path("typed")))
    run_ok("repository keys test main typed")


@pytest.mark.parametrize(("stored_prefix", "encoding"), [("", "cp1252"), ("\ufeff", "utf-8-sig")])
def test_passphrase_from_windows_works(stored_prefix: str, encoding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 0.2.0 stored the byte order mark as a part of the passphrase."""
    monkeypatch.setattr("quiesce_core.repository.keys.keys.PASSPHRASE_MEMORY_KIB", 64)
    create_repository("words", {"ada": f"{stored_prefix}vier Wörter zum Merken"}, 1)
    Path("typed").write_text("vier Wörter zum Merken\n", encoding, newline="\r\n")
    run_ok("repository keys test words typed")


@pytest.mark.parametrize(
    ("group", "mistake"),
    [
        ("IJKM", "a wrong character in group 3"),
        ("IJ9L", "a wrong character in group 3"),
        ("IKJL", "two swapped characters in group 3"),
        ("IJL", "a missing character in group 3"),
        ("IJJKL", "an extra character in group 3"),
    ],
)
def test_typo_is_located_and_never_accepted_as_a_key(group: str, mistake: str, capsys: Capture) -> None:
    key = "QK-ABCD-EFGH-IJKL-MNOP-QRST-UVWX-YZ23-4567"
    Path("paper").write_text(key.lower())
    run_ok("repository keys add main paper --label recovery")
    open_repository("main", key=key)
    Path("paper").write_text(key.replace("IJKL", group))
    for command in ("test main paper", "rotate main paper --yes"):
        assert run_with_key(f"repository keys {command}", "cluster.key") != 0
        assert mistake in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("content", [b"", b"\xff\xfe\x00", b"\x81\x00\xff" * 9, b"x" * (2 << 20)], ids=len)
def test_unusable_key_file_gives_a_named_error(content: bytes, capsys: Capture) -> None:
    Path("bad").write_bytes(content)
    assert run_with_key("repository keys test main bad", "cluster.key") != 0
    assert re.search("FileUnusable|RepositoryKeyRequired", capsys.readouterr().err)


def test_key_test_needs_no_right_to_write(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    def refuse(*_: object) -> bool:
        raise RepositoryUnusable(repository="main", detail="access denied")

    monkeypatch.setattr("quiesce_core.repository.storage.storage.DirectoryStore.put_if_absent", refuse)
    run_ok(f"repository keys test main {KIT}")
    assert re.search(r"opens .*not recorded", " ".join(capsys.readouterr().out.split()))


def find_kit_problems(key_file: str = "cluster.key", **more_repositories: str) -> list[Condition]:
    """Return what the doctor says if a coordinator has these keys and repositories."""
    statuses = []
    for name, path in {"default": "main", "offsite": "copy", **more_repositories}.items():
        repository = open_repository(path, key=read_key_file(Path(key_file)))
        kits = check_receipts(repository, repository.location, Path("certs/ca.crt").read_bytes())
        actual = repository.protection.to_message()
        statuses.append(RepositoryStatus(name=name, address=repository.location, actual=actual, kits=kits))
    conditions = find_conditions(HealthState(now_ms=1, repositories=statuses))
    return [condition for condition in conditions if condition.kind == ConditionKind.KIT_OUTDATED]


@pytest.mark.parametrize(
    ("commands", "repositories", "text"),
    [
        ([f"repository keys rotate copy {KIT} --yes"], {}, "keys of repository offsite have changed"),
        (["repository keys rotate main new.key --yes"], {}, "keys of repository default have changed"),
        (["certs rotate"], {}, "certificate authority"),
        (["certs rotate", f"repository kit write {KIT}", "certs rotate --finish"], {}, "certificate authority"),
        (
            ["repository init tape --key-file main.key --recovery-key-file r"],
            {"tape": "tape"},
            "not in any recovery kit",
        ),
        ([], {"offsite": "moved"}, "a different address"),
    ],
)
def test_doctor_asks_for_a_new_kit_and_its_remedy_works(
    commands: list[str], repositories: dict[str, str], text: str
) -> None:
    assert find_kit_problems() == []
    shutil.copytree("copy", "moved")
    for command in commands:
        run_ok(command)
    [problem] = find_kit_problems(**repositories)
    assert text in problem.summary
    run_ok(problem.command.removeprefix("quiesce "))
    assert find_kit_problems(**repositories) == []


def test_kit_that_would_refuse_a_repository_is_outdated() -> None:
    format_file = FormatFile(open_repository("copy", key=read_key_file(KIT)).protection._replace(lock_days=7), "lz4")
    Path("copy/format.json").unlink()
    Path("copy/format.json").write_bytes(encode_format_file(format_file))
    with pytest.raises(RepositoryUnusable, match="the recovery kit expects"):
        verify_with_kit("s1", "copy")
    [problem] = find_kit_problems()
    assert "would refuse repository offsite" in problem.summary
    run_ok(problem.command.removeprefix("quiesce "))
    assert find_kit_problems() == []
    verify_with_kit("s1", "copy")


def test_doctor_notices_a_removed_recovery_key() -> None:
    repository = open_repository("main", key=read_key_file(Path("main-recovery.key")))
    assert repository.encrypted
    run_ok(f"repository keys remove main {Path(repository.encrypted.keyring.slot).stem} --yes")
    assert len(find_kit_problems()) == 1
