"""The coordinator's configuration."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from quiesce.errors import InvalidConfiguration
from quiesce_cli.terminal.commands.cluster.coordinator import start_coordinator
from quiesce_coordinator import daemon
from quiesce_coordinator.config import KEYS, CoordinatorConfig, parse_coordinator_config
from quiesce_coordinator.repositories.access import resolve_repository
from quiesce_core.daemon.configuration import read_toml


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"lease": "soon"}, "lease: `soon`"),
        ({"lease": True}, "lease"),
        # Is it seconds, or milliseconds? A number needs its unit here, as in a flag.
        ({"lease": 30}, "lease: `30` is not a duration"),
        ({"lease": "-3s"}, "lease"),
        ({"lease": "2s"}, "between 3 s"),
        ({"lease": "48h"}, "between 3 s"),
        ({"listen": "7100"}, "listen: `7100`"),
        ({"cluster": ","}, "cluster"),
        ({"cluster": "a:1,b"}, "cluster: `b`"),
        ({"max_imports_exports": 65}, "max_imports_exports"),
        ({"log_format": "xml"}, "log_format"),
        ({"repository": 5}, "repository"),
        ({"repositories": {"off site": "/a"}}, "`off site`"),
        ({"repositories": {"default": "/a"}}, "`default` is reserved for the `repository` setting"),
        ({"repositories": {"offsite": 5}}, "offsite"),
        ({"repositories": {"offsite": "ftp://bucket"}}, "offsite: .*ftp:"),
        ({"repositories": "offsite=/a,offsite=/b"}, "`offsite` is invalid or already in use"),
        ({"repositories": "offsite"}, "offsite: .*it is empty"),
        ({"repository": "/a", "min_lock_days": {"defualt": 14}}, "no repository is named `defualt`"),
        ({"repository": "/a", "min_lock_days": 14}, "expected NAME=DAYS"),
        ({"repository": "/a", "min_lock_days": "default=14,default=1"}, "only once"),
        ({"repository": "/a", "min_lock_days": "default=14d"}, "default: `14d` is not an integer"),
    ],
)
def test_invalid_values_are_rejected(values: dict[str, object], said: str) -> None:
    with pytest.raises(InvalidConfiguration, match=said):
        parse_coordinator_config(values)


def test_the_webhook_is_a_url_or_in_a_file_and_no_error_shows_it(tmp_path: Path) -> None:
    url = "https://hooks.example.com:8443/T0/secret"
    file = tmp_path / "webhook"
    file.write_text(f"{url}\n")
    assert (
        parse_coordinator_config({"webhook": url}).webhook
        == parse_coordinator_config({"webhook": str(file)}).webhook
        == url
    )
    assert not parse_coordinator_config({}).webhook
    file.write_text("")
    invalid = (
        "htps://a/secret",
        "https://",
        "https://secret@a/",
        "https://a:secret/",
        "https://a/ secret",
        "/dev/zero",
    )
    for value in (*invalid, str(file), str(tmp_path / "secret")):
        with pytest.raises(InvalidConfiguration, match="webhook: ") as refused:
            parse_coordinator_config({"webhook": value})
        assert "secret" not in str(refused.value)


def test_heartbeats_are_urls_by_policy_and_no_error_shows_them(tmp_path: Path) -> None:
    url = "https://kuma.example.com/api/push/secret?status=up&ping="
    file = tmp_path / "heartbeat"
    file.write_text(f"{url}\n")
    for value in ({"nightly": url, "hourly": str(file)}, f"nightly={url}, hourly={file}"):
        assert parse_coordinator_config({"heartbeats": value}).heartbeats == {"nightly": url, "hourly": url}
    for invalid in (url, "secret", "nightly=", f"a={url},a={url}", "a=htps://a/secret", {"a": {"b": url}}, [url]):
        with pytest.raises(InvalidConfiguration, match="heartbeats: ") as refused:
            parse_coordinator_config({"heartbeats": invalid})
        assert "secret" not in str(refused.value)


def test_flags_override_environment_which_overrides_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[CoordinatorConfig] = []

    async def serve(config: CoordinatorConfig) -> None:
        started.append(config)

    monkeypatch.setattr(daemon, "serve", serve)
    file = tmp_path / "coordinator.toml"
    text = 'lease = "10s"\ncluster = ["a:1", "b:2"]\nstall_timeout = "2s"\nrepository = "/file"\n'
    file.write_text(text + '[repositories]\noffsite = "s3://bucket/shop/"\n')
    answer = CliRunner().invoke(
        start_coordinator,
        ["--config", str(file), "--lease", "3s"],
        env={"QUIESCE_COORDINATOR_REPOSITORY": "/environment", "QUIESCE_COORDINATOR_LEASE": "20s"},
    )
    assert answer.exit_code == 0, answer.output
    (config,) = started
    assert config.timeouts.lease_ms == 3_000
    assert config.timeouts.stall_ms == 2_000
    assert config.cluster == ("a:1", "b:2")
    assert config.repositories == {"default": "/environment", "offsite": "s3://bucket/shop"}
    assert parse_coordinator_config({"repositories": "a=/1, b=/2/"}).repositories == {"a": "/1", "b": "/2"}
    assert config.listen == "127.0.0.1:7100"


def test_unknown_key_in_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "coordinator.toml"
    file.write_text("leese = 3\n")
    with pytest.raises(InvalidConfiguration, match="unknown key `leese`"):
        read_toml(file, KEYS)
    with pytest.raises(InvalidConfiguration, match="nothing"):
        read_toml(tmp_path / "nothing.toml", KEYS)
    with pytest.raises(InvalidConfiguration, match="larger than"):
        read_toml(Path("/dev/zero"), KEYS)


def test_profile_is_no_part_of_a_repository_identity() -> None:
    config = parse_coordinator_config({"repositories": {"offsite": "s3://far/shop?profile=second&region=eu"}})
    assert config.repositories == {"offsite": "s3://far/shop?region=eu"}
    assert config.profiled_addresses == {"s3://far/shop?region=eu": "s3://far/shop?region=eu&profile=second"}
    assert resolve_repository("s3://far/shop?region=eu&profile=third", config.repositories) == "s3://far/shop?region=eu"
    with pytest.raises(InvalidConfiguration, match="same repository"):
        parse_coordinator_config({"repository": "s3://far/shop", "repositories": "copy=s3://far/shop?profile=second"})
