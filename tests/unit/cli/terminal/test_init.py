"""`quiesce init`, and what a node without data does with its directory. The repositories are directories."""

import asyncio
import errno
import shutil
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from msgspec.structs import replace

from dev.harness.archives import make_change, publish_empty_snapshot, write_archive
from quiesce.contexts import read_contexts
from quiesce.errors import FileUnusable, InvalidConfiguration, RepositoryKeyRequired, RepositoryMissing
from quiesce_cli.helm_release import read_helm_values
from quiesce_cli.host_directories import parse_hosts
from quiesce_cli.terminal.main import run
from quiesce_cli.terminal.policy_file import read_policy_file
from quiesce_coordinator.config import KEYS as COORDINATOR_KEYS
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.scheduling.policies import format_suggested_policy
from quiesce_core.daemon.configuration import read_toml
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import KeyFile, read_key_file, read_kit
from quiesce_core.repository.keys.kit_file import format_kit
from quiesce_core.server.certificate_chains import compute_authority_fingerprints
from quiesce_core.server.certificates import create_authority
from quiesce_node.config import KEYS, NodeConfig, parse_node_config
from quiesce_node.data_directory import DataDirectory
from quiesce_node.restore_mode import needs_restore
from tests.support.nodes.snapshots import build_sample_store, take_snapshot

INIT = ["init", "shop", "--host", "db1", "--repository", "./first", "--repositories", "offsite=./second"]
KIT = Path("kit.toml")
RECOVER = ["init", "--from-kit", str(KIT)]


@pytest.fixture(autouse=True)
def operator_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


def read_node_config(directory: str) -> NodeConfig:
    return parse_node_config(read_toml(Path(directory) / "node.toml", KEYS))


def read_errors(capsys: pytest.CaptureFixture[str]) -> str:
    return " ".join(capsys.readouterr().err.split())


def lose_site(authority_fingerprints: Sequence[str] = (), delay_ms: int = 1) -> None:
    """Leave only KIT and the repositories. The second one has a snapshot from `delay_ms` after the kit."""
    if not Path("shop").exists():
        assert run(INIT) == 0
    kit = read_kit(Path("shop/recovery-kit.toml").rename(KIT))
    shutil.rmtree("shop")
    repository = open_repository("./second", key=KeyFile.from_kit(kit))
    manifest, _ = take_snapshot(build_sample_store(pages=1), repository, "s1", cluster_id="shop", publish=False)
    position = replace(manifest.log_position, time_ms=kit.written_ms + delay_ms)
    repository.publish_manifest(
        replace(manifest, log_position=position, authority_fingerprints=list(authority_fingerprints))
    )


def test_host_directories_work_at_any_path_and_lack_the_recovery_secrets(tmp_path: Path) -> None:
    assert run([*INIT, "--host", "10.0.0.2", "--host", "[::1]:8101"]) == 0
    kit = read_kit(Path("shop/recovery-kit.toml"))
    moved = Path(shutil.move("shop/db1", tmp_path / "etc"))
    node = read_node_config(str(moved))
    assert node.members == {1: "db1:7101", 2: "10.0.0.2:7101", 3: "[::1]:8101"}
    assert (node.listen, node.certificates, node.key_file) == (
        "0.0.0.0:7101",
        moved / "certs/node-1",
        moved / "repository.key",
    )
    coordinator = parse_coordinator_config(read_toml(moved / "coordinator.toml", COORDINATOR_KEYS))
    assert coordinator.repositories == {"default": str(tmp_path / "first"), "offsite": str(tmp_path / "second")}
    assert not Path("shop/--1-8101/coordinator.toml").exists()
    assert read_contexts().current == "shop"
    texts = "".join(file.read_text() for file in moved.rglob("*") if file.is_file())
    assert kit.authority is not None
    assert kit.authority.key not in texts
    assert all(repository.encrypted and repository.recovery_key not in texts for repository in kit.repositories)
    assert not (moved / "repository.key").stat().st_mode & 0o077


@pytest.mark.parametrize(("second_host", "is_local"), [("127.0.0.2", True), ("db2", False)])
def test_only_a_loopback_cluster_gets_commands_that_start_its_daemons_here(
    second_host: str, is_local: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    hosts = ["--host", "127.0.0.1", "--host", second_host, "--host", "127.0.0.3"]
    assert run(["init", "shop", *hosts, "--repository", "./first"]) == 0
    steps = capsys.readouterr().out
    directory = Path("shop").absolute()
    assert (f"quiesce node --config {directory}/127.0.0.3/node.toml --data {directory}/data-3 &" in steps) == is_local
    assert ("systemctl" in steps) != is_local


def test_init_keeps_the_context_of_another_cluster() -> None:
    assert run(INIT) == 0
    contexts = read_contexts()
    assert run(["init", "shop", "--host", "db9", "--repository", "./third", "--directory", "trial"]) != 0
    assert read_contexts() == contexts
    assert not Path("third").exists()


def test_unfinished_or_renaming_init_keeps_the_context_of_another_cluster() -> None:
    Path("file").touch()
    other_cluster = ["init", "other", "--host", "db9", "--repository"]
    assert run([*other_cluster, "./file"]) != 0
    assert run([*other_cluster, "./third", "--directory", "elsewhere"]) == 0
    lose_site()
    contexts = read_contexts()
    assert run([*other_cluster, "./fourth"]) != 0
    assert run([*RECOVER, "other", "--directory", "renamed"]) != 0
    assert read_contexts() == contexts


def test_repository_in_the_new_directory_is_refused() -> None:
    assert run(["init", "shop", "--host", "db1", "--repository", "./shop/backups"]) != 0
    assert not Path("shop").exists()


def test_failed_init_can_be_repeated() -> None:
    Path("second").write_text("not a directory")
    assert run(INIT) != 0
    Path("second").unlink()
    assert run(INIT) == 0
    assert open_repository("./first", key=Path("shop/db1/repository.key").read_text().strip()).encrypted


def test_init_can_be_repeated_after_a_half_written_host_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        full_disk = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
        patch.setattr("quiesce_cli.host_directories.issue_certificate", full_disk)
        assert run(INIT) == FileUnusable.exit_code
    assert Path("shop/db1").is_dir()
    assert run(INIT) == 0
    assert sorted(path.name for path in Path("shop").iterdir()) == ["certs", "db1", "recovery-kit.toml"]


def test_init_overwrites_neither_directory_nor_repository(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(INIT) == 0
    assert run(["context", "remove", "shop"]) == 0
    kit = Path("shop/recovery-kit.toml").read_bytes()
    assert run(INIT) != 0
    assert "--directory" in capsys.readouterr().err
    assert run([*INIT, "--directory", "again"]) != 0
    assert "--from-kit" in capsys.readouterr().err
    assert Path("shop/recovery-kit.toml").read_bytes() == kit


def test_recovery_needs_a_snapshot_and_creates_no_unnamed_repository(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(INIT) == 0
    shutil.rmtree("first")
    assert run(["init", "--from-kit", "shop/recovery-kit.toml", "--directory", "again"]) != 0
    assert "--repository ADDRESS" in read_errors(capsys)
    assert not Path("first").exists()


def test_kubernetes_needs_buckets_and_no_hosts(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*INIT, "--kubernetes"]) == 2
    assert "cannot be used together" in capsys.readouterr().err
    assert run(["init", "shop", "--kubernetes", "--repository", "./first"]) == 2
    assert "bucket" in capsys.readouterr().err
    assert not Path("first").exists()


def test_kubernetes_gets_secrets_without_the_recovery_key(monkeypatch: pytest.MonkeyPatch) -> None:
    # Directories stand for buckets here. tests/e2e/deployment/test_helm_site_loss.py has real ones.
    monkeypatch.setattr("quiesce_cli.terminal.commands.cluster.init.check_buckets", lambda _: None)
    assert run(["init", "shop", "--kubernetes", *INIT[4:]]) == 0
    assert not read_contexts().contexts
    kit = read_kit(Path("shop/recovery-kit.toml"))
    secrets = Path("shop/secrets.yaml")
    assert not secrets.stat().st_mode & 0o077
    certificate_files, key_files = (secret["stringData"] for secret in yaml.safe_load_all(secrets.read_text()))
    assert certificate_files.keys() == {"ca.crt", "tls.crt", "tls.key"}
    assert key_files == {"repository.key": f"{kit.repositories[0].cluster_key}\n"}
    values = yaml.safe_load(Path("shop/values.yaml").read_text())
    assert values.keys() == {"clusterName", "repository", "repositories", "policies"}


def test_helm_values_contain_the_suggested_policy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_cli.terminal.commands.cluster.init.check_buckets", lambda _: None)
    assert run(["init", "shop", "--kubernetes", *INIT[4:]]) == 0
    policies = yaml.safe_load(Path("shop/values.yaml").read_text())["policies"]
    Path("policies.yaml").write_text(yaml.safe_dump({"policies": policies}))
    [policy] = read_policy_file(Path("policies.yaml"))
    spec = policy.spec
    assert spec.copy_to == ["offsite"]
    assert format_suggested_policy() == (
        f'quiesce policies create {spec.name} --cron "{spec.schedule.cron}" --continuous {policies[0]["continuous"]} '
        f"--keep-daily {spec.retention.daily} --keep-monthly {spec.retention.monthly} "
        f'--drill-cron "{spec.drill.schedule.cron}"'
    )


def test_kit_brings_helm_values_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_cli.terminal.commands.cluster.init.check_buckets", lambda _: None)
    own_values = Path("own.yaml")
    written_values = Path("shop/values.yaml")
    own_values.write_text("{storage: 1Ti, policies: []}")
    assert run(["init", "shop", "--kubernetes", "--helm-values", "own.yaml", *INIT[4:]]) == 0
    assert "storage: '1Ti'\npolicies: []\n" in written_values.read_text()
    update_kit = ["repository", "kit", "write", "shop/recovery-kit.toml", "--helm-values", "own.yaml"]
    own_values.write_text("{storage: 2Ti, podLabels: {a: '1e3'}, keySecret: '', bootstrap: {recovery: {before: old}}}")
    assert run(update_kit) == 0
    for unusable_text in ("", "[", "settings: 1"):
        own_values.write_text(unusable_text)
        assert run(update_kit) == FileUnusable.exit_code
    lose_site()

    assert run([*RECOVER, "--kubernetes"]) == 0
    values = yaml.safe_load(written_values.read_text())
    assert values["storage"] == "2Ti"
    assert not {"keySecret", "policies"} & values.keys()
    assert "before" not in values["bootstrap"]["recovery"]
    assert "'1e3'" in written_values.read_text()
    assert read_kit(Path("shop/recovery-kit.toml")).helm_values == read_kit(KIT).helm_values

    staging = ["trial", "--kubernetes", "--staging", "--repository", "./third", "--repositories", "source=./second"]
    assert run([*RECOVER, *staging]) == 0
    assert "storage" not in yaml.safe_load(Path("trial/values.yaml").read_text())


def test_replaced_context_is_named_with_its_addresses(capsys: pytest.CaptureFixture[str]) -> None:
    lose_site()
    assert run([*RECOVER, "--host", "db2"]) == 0
    assert "Context `shop` was replaced. It pointed to the nodes db1:7101" in read_errors(capsys)


def test_remedy_for_a_lost_repository_works(capsys: pytest.CaptureFixture[str]) -> None:
    lose_site()
    shutil.rmtree("first")
    assert run([*RECOVER, "--repository", "./second"]) != 0
    assert "is already in the kit as repository offsite" in read_errors(capsys)
    assert run(RECOVER) == 0
    assert f"delete {Path('shop').absolute()} and run this command again with `--repository " in read_errors(capsys)
    shutil.rmtree("shop")
    assert run([*RECOVER, "--repository", "./first"]) == 0
    assert "Warning" not in read_errors(capsys)
    assert open_repository("./first", key=read_key_file(Path("shop/db1/repository.key"))).encrypted


def test_recovery_creates_no_plain_repository() -> None:
    lose_site()
    kit = read_kit(KIT)
    plain = replace(kit.repositories[0], encrypted=False, cluster_key="", recovery_key="", master_keys=())
    KIT.write_text(format_kit(replace(kit, repositories=(plain, kit.repositories[1]))))
    shutil.rmtree("first")
    assert run([*RECOVER, "--repository", "./first"]) != 0
    assert not Path("first/format.json").exists()


@pytest.mark.parametrize(
    ("trusted", "snapshot_delay_ms", "keeps_authority"),
    [(["shop"], 1, True), (["shop", "new"], 1, True), ([], 1, True), (["new"], -1, True), (["new"], 1, False)],
)
def test_old_kit_does_not_revive_a_replaced_authority(
    trusted: list[str], snapshot_delay_ms: int, keeps_authority: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(INIT) == 0
    create_authority(Path("new/certs"))
    old_certificate = Path("shop/certs/ca.crt").read_bytes()
    fingerprints = [compute_authority_fingerprints(Path(name, "certs/ca.crt").read_bytes())[0] for name in trusted]
    lose_site(authority_fingerprints=fingerprints, delay_ms=snapshot_delay_ms)
    assert run(RECOVER) == 0
    assert (Path("shop/db1/ca.crt").read_bytes() == old_certificate) is keeps_authority
    assert ("all clients need" not in read_errors(capsys)) is keeps_authority


def test_replaced_authority_is_noticed_among_several_histories(capsys: pytest.CaptureFixture[str]) -> None:
    lose_site(authority_fingerprints=["f" * 64])
    repository = open_repository("./second", key=KeyFile.from_kit(read_kit(KIT)))
    manifest, _ = take_snapshot(build_sample_store(pages=1), repository, "s0", cluster_id="other", publish=False)
    repository.publish_manifest(replace(manifest, cluster_name="shop"))
    assert run(RECOVER) == 0
    assert "was replaced" in read_errors(capsys)


@pytest.mark.parametrize(
    "hosts",
    [["a", "A"], ["a:7101", "a:7102"], ["../a"], ["certs"], ["::1"], ["0.0.0.0"], ["a:1"], list("abcdefgh")],  # noqa: S104
)
def test_invalid_hosts_are_refused(hosts: list[str]) -> None:
    with pytest.raises(InvalidConfiguration, match="--host"):
        parse_hosts(hosts)


def test_new_node_waits_only_for_snapshots_of_its_cluster(tmp_path: Path) -> None:
    def waits(name: str) -> bool:
        values = {"node_id": 1, "data": "d", "members": "1=127.0.0.1:1", "cluster_name": name, "repository": "./plain"}
        return asyncio.run(needs_restore(parse_node_config(values), DataDirectory(tmp_path / "d")))

    assert not waits("shop")
    manifest, _ = take_snapshot(build_sample_store(), tmp_path / "plain", "s1")
    assert waits(manifest.cluster_name or manifest.cluster_id)
    assert not waits("another")
    (file,) = (tmp_path / "plain" / "snapshots").iterdir()
    file.unlink()
    file.write_text("damaged")
    assert waits("another")


def test_new_node_does_not_start_without_its_encrypted_repository(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run(INIT) == 0
    config = read_node_config("shop/db1")
    with pytest.raises(RepositoryKeyRequired):
        asyncio.run(needs_restore(config, DataDirectory(config.data)))
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(config.key_file))
    assert not asyncio.run(needs_restore(config, DataDirectory(config.data)))
    shutil.rmtree("first")
    with pytest.raises(RepositoryMissing):
        asyncio.run(needs_restore(config, DataDirectory(config.data)))


@pytest.mark.parametrize("words", [[], ["policies", "apply"]])
def test_help_is_a_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["help", *words]) == 0
    assert capsys.readouterr().out.startswith(" ".join(["Usage: quiesce", *words]))


def read_alarms(directory: str) -> tuple[str, object]:
    config = parse_coordinator_config(read_toml(Path(directory) / "coordinator.toml", COORDINATOR_KEYS))
    return config.webhook, config.heartbeats


def test_kit_brings_back_changed_alarms_and_never_prints_them(capsys: pytest.CaptureFixture[str]) -> None:
    Path("hook").write_text("https://chat/canary\n")
    assert run([*INIT, "--webhook", "hook", "--heartbeat", "https://ping/?id=canary"]) == 0
    assert read_alarms("shop/db1") == ("https://chat/canary", {"nightly": "https://ping/?id=canary"})
    assert not Path("shop/db1/coordinator.toml").stat().st_mode & 0o077
    lose_site()
    Path("hook").unlink()
    assert (
        run(
            [
                "repository",
                "kit",
                "write",
                str(KIT),
                "--heartbeat",
                "nightly=",
                "--heartbeat",
                "hourly=https://ping/canary",
            ]
        )
        == 0
    )
    assert run([*RECOVER, "--webhook", "ftp://canary"]) == InvalidConfiguration.exit_code
    assert run(RECOVER) == 0
    assert read_alarms("shop/db1") == ("https://chat/canary", {"hourly": "https://ping/canary"})
    assert read_kit(Path("shop/recovery-kit.toml")).alarms == read_kit(KIT).alarms
    assert "canary" not in "".join(capsys.readouterr()) + repr(read_kit(KIT))


def test_standby_heartbeat_is_in_the_settings_but_not_in_the_kit() -> None:
    lose_site()
    assert run([*RECOVER, "--standby", "--host", "db9", "--standby-heartbeat", "https://ping/canary"]) == 0
    config = parse_coordinator_config(read_toml(Path("shop-standby/db9/coordinator.toml"), COORDINATOR_KEYS))
    assert config.standby_heartbeat == "https://ping/canary"
    assert "canary" not in Path("shop-standby/recovery-kit.toml").read_text()


def test_configuration_of_a_standby_says_so_but_its_kit_does_not() -> None:
    lose_site()
    assert run([*RECOVER, "--standby", "--host", "db9"]) == 0
    assert read_node_config("shop-standby/db9").standby
    assert run(["init", "--from-kit", "shop-standby/recovery-kit.toml"]) == 0
    assert not read_node_config("shop/db9").standby

    Path("values.yaml").write_text("settings: {QUIESCE_NODE_STANDBY: 'true'}")
    assert "STANDBY" not in read_helm_values(Path("values.yaml"))


def test_node_of_a_standby_may_join_but_never_founds_a_cluster() -> None:
    values = {"node_id": 1, "data": "d", "standby": True}
    assert parse_node_config(values).await_restore
    assert not parse_node_config(values | {"join": "127.0.0.1:1"}).await_restore


@pytest.mark.parametrize("defect", ["has no certificate authority", "was replaced"])
def test_standby_needs_the_authority_of_its_primary(defect: str, capsys: pytest.CaptureFixture[str]) -> None:
    lose_site(authority_fingerprints=["f" * 64])
    if defect != "was replaced":
        KIT.write_text(format_kit(replace(read_kit(KIT), authority=None)))
    assert run([*RECOVER, "--standby", "--host", "db9"]) == FileUnusable.exit_code
    assert f"{defect}, and the primary would not trust" in read_errors(capsys)
    assert not Path("shop-standby/db9").exists()


def test_primary_without_tls_can_have_a_standby(capsys: pytest.CaptureFixture[str]) -> None:
    lose_site()
    KIT.write_text(format_kit(replace(read_kit(KIT), authority=None)))
    assert run([*RECOVER, "--standby", "--host", "db9"]) == 0
    assert "Stop it before a failover" in read_errors(capsys)
    assert read_node_config("shop-standby/db9").standby


def test_standby_gets_an_authority_of_its_own_only_after_a_confirmation(capsys: pytest.CaptureFixture[str]) -> None:
    lose_site()
    assert run([*RECOVER, "--standby", "--host", "db9"]) == 0
    authority = Path("shop-standby/certs/ca.crt")
    shared_authority = authority.read_text()
    rotate = ["certs", "rotate", "--directory", str(authority.parent)]

    assert run(rotate) != 0
    assert "use --from-kit here" in read_errors(capsys)
    assert authority.read_text() == shared_authority

    assert run([*rotate, "--yes"]) == 0
    assert authority.read_text() != shared_authority


def test_kit_from_before_alarms_still_recovers(capsys: pytest.CaptureFixture[str]) -> None:
    lose_site()
    KIT.write_text(KIT.read_text().partition("[alarms]")[0] + "[end]\n")
    capsys.readouterr()
    assert run(RECOVER) == 0
    assert "Alarms: none" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("first_end", "second_end", "option"), [(5, 8, " --repository offsite"), (8, 5, ""), (8, 8, "")]
)
def test_restore_command_names_the_repository_whose_archive_reaches_furthest(
    first_end: int, second_end: int, option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(INIT) == 0
    kit = read_kit(Path("shop/recovery-kit.toml").rename(KIT))
    shutil.rmtree("shop")
    for address, end in (("./first", first_end), ("./second", second_end)):
        repository = open_repository(address, key=KeyFile.from_kit(kit))
        publish_empty_snapshot(repository, "shop", 2)
        write_archive(repository, "shop", [make_change(index) for index in range(1, end + 1)])
    assert run(RECOVER) == 0
    assert f"quiesce restore --at end{option} --source-cluster shop" in capsys.readouterr().out
