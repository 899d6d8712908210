"""A restic, kubectl or etcdctl command line never runs, and gets a hint that suggests a valid command or option."""

from collections.abc import Callable, Iterator

import click
import pytest

from quiesce_cli.terminal.habits import COMMAND_HABITS, GROUP_HABITS, OPTION_ADVICE, OPTION_HABITS, VERB_HABITS
from quiesce_cli.terminal.main import cli, run

ReadError = Callable[[str], str]


@pytest.fixture
def read_error(capsys: pytest.CaptureFixture[str]) -> ReadError:
    def run_refused_command(line: str) -> str:
        assert run(line.split()) == 2, line
        return capsys.readouterr().err

    return run_refused_command


def iter_commands(command: click.Command = cli, path: str = "") -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from iter_commands(command.get_command(context, name), f"{path} {name}".strip())


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("-r /backups snapshots", "Put --repository after the command name."),
        ("snapshots --repo=/backups", "Use --repository."),
        ("restore latest --password-file key", "Use --key-file."),
        ("repository check -r /backups", "as the argument ADDRESS instead."),
        ("repository keys test /backups --key-file key", "as the argument KEY_FILE instead."),
        ("up --key-file key", "QUIESCE_KEY_FILE"),
        ("jobs --endpoints a:1", "Use --coordinator."),
        ("-o json describe policy nightly", "`quiesce policies show`"),
        ("snapshot save file", "`quiesce snapshots save`"),
        ("member list", "`quiesce nodes list`"),
        ("databases rm shop", "`quiesce databases drop`"),
        ("get key", "`quiesce console`"),
        ("schedule", "`quiesce policies create NAME --cron EXPRESSION`"),
        ("console -d world", "Use --database."),
        ("policies create nightly --cron 30 2 LICENSE Makefile", 'in quotes, as in --cron "30 2 * * *"'),
        ("policies update nightly --drill-cron=0 4 * * 0", 'in quotes, as in --drill-cron "30 2 * * *"'),
        ("restore --at 10 minutes ago", "Put the time in quotes"),
        ("node", "Specify --node-id, or a configuration file with --config"),
    ],
)
def test_hint_fits_the_command(line: str, hint: str, read_error: ReadError) -> None:
    assert hint in read_error(line)


def test_backup_with_a_verb_points_to_the_snapshots(read_error: ReadError) -> None:
    assert "use `quiesce snapshots`" in read_error("backup list")


def test_console_with_a_statement_in_place_of_a_file_mentions_its_option(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["console", "SELECT 1"]) == 2
    assert "put -c before it" in capsys.readouterr().err


def test_backup_of_a_path_explains_that_it_backs_up_databases(read_error: ReadError) -> None:
    error = read_error("backup /etc")
    assert "Unexpected argument `/etc`" in error
    assert "backs up the cluster's databases, not files" in error
    assert "--database NAME" in error
    assert "--repository NAME" in error


def test_each_command_habit_names_a_command_that_parses(read_error: ReadError, monkeypatch: pytest.MonkeyPatch) -> None:
    # For `--version`, it would start a process.
    monkeypatch.setattr("platform.platform", lambda: "Linux")
    for command, habits in COMMAND_HABITS.items():
        assert run([*command.replace("ADDRESS", "/backups").split(), "--help"]) == 0, command
        for habit in habits:
            assert f"Use `quiesce {command}`." in read_error(habit)


def test_each_verb_and_noun_lead_to_the_group(read_error: ReadError) -> None:
    subcommands = {command.name for _, command in iter_commands()}
    for verb, equivalents in VERB_HABITS.items():
        assert subcommands.issuperset(equivalents)
        for group, nouns in GROUP_HABITS.items():
            for noun in (group, *nouns):
                assert f"Use `quiesce {group} " in read_error(f"{verb} {noun}")


@pytest.mark.extended
def test_each_option_habit_gets_a_hint_in_each_command_with_an_equivalent(read_error: ReadError) -> None:
    options = {path: {name for param in command.params for name in param.opts} for path, command in iter_commands()}
    for habit, equivalents in OPTION_HABITS.items():
        for equivalent in equivalents:
            paths = [path for path, names in options.items() if equivalent in names]
            assert paths, equivalent
            for path in paths:
                assert habit in options[path] or ". Use " in read_error(f"{path} {habit}")
    for habit, advice in OPTION_ADVICE.items():
        assert advice in read_error(habit)


@pytest.mark.parametrize(
    "line", ["status", "snapshots", "snapshots show latest", "repository check --snapshot latest", "restore latest"]
)
def test_key_file_is_refused_if_the_daemons_would_use_their_own(
    line: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # The option sets this variable, so the test must restore it.
    monkeypatch.setenv("QUIESCE_KEY_FILE", "")
    assert run([*line.split(), "--key-file", __file__]) == 2
    assert "--key-file requires" in capsys.readouterr().err
