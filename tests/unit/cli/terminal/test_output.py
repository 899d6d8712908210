"""The output of commands: text, JSON and YAML."""

import io
import json
import re
from contextlib import nullcontext
from operator import itemgetter

import click
import pytest
import structlog
import yaml
from rich.console import Console

from dev.harness.paths import PACKAGE_DIRECTORIES, ROOT
from quiesce.errors import ConfirmationRequired, UnknownDatabase
from quiesce_cli.terminal.main import run
from quiesce_cli.terminal.output import Column, Output
from quiesce_cli.terminal.progress_bar import BarProgress
from quiesce_core.daemon.process import configure_logs
from tests.support.tools.output import Terminal


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


class CapturedOutput:
    def __init__(self, clock: Clock, form: str = "text") -> None:
        self.out = io.StringIO()
        self.err = io.StringIO()
        self.output = Output(output_format=form, out=self.out, err=self.err, clock=clock)

    def json(self) -> list[dict[str, object]]:
        return [json.loads(line) for line in self.out.getvalue().splitlines()]


def test_text_output(clock: Clock) -> None:
    said = CapturedOutput(clock)
    columns: list[Column[tuple[str, int]]] = [
        Column("name", itemgetter(0)),
        Column("records", itemgetter(1), right=True),
    ]
    said.output.print_rows([("a", 1), ("long", 1000)], columns, {"x": 1})
    said.output.print_message("on the way")
    said.output.print_error(UnknownDatabase(database="d"))
    assert said.out.getvalue() == "NAME  RECORDS\na           1\nlong    1,000\n"
    assert said.err.getvalue().startswith("on the way\nquiesce: UnknownDatabase: There is no database `d`.")


def test_empty_table_prints_header(clock: Clock) -> None:
    said = CapturedOutput(clock)
    said.output.print_rows([], [Column("name")], {})
    assert said.out.getvalue() == "NAME\n"


def test_json_lines(clock: Clock) -> None:
    said = CapturedOutput(clock, "json")
    said.output.print_message("on the way", at=3)
    said.output.print_result({"x": 1}, "text")
    said.output.print_error(UnknownDatabase(database="d"))
    assert said.json() == [{"type": "message", "text": "on the way", "at": 3}, {"type": "result", "x": 1}]
    error = json.loads(said.err.getvalue())
    assert (error["reason"], error["exit_code"], error["fields"]) == ("UNKNOWN_DATABASE", 3, {"database": "d"})


def test_line_progress_is_throttled_and_shows_final_state(clock: Clock) -> None:
    said = CapturedOutput(clock)
    with said.output.show_progress("Copy", unit="records") as progress:
        for second in range(13):
            clock.now = float(second)
            progress.update(second * 100, 1300, reused=second)
    assert said.err.getvalue().splitlines() == [
        "Copy: 0 of 1,300 records (0%), reused 0",
        "Copy: 500 of 1,300 records (38%), at 100 records/s, 8 s left, reused 5",
        "Copy: 1,000 of 1,300 records (77%), at 100 records/s, 3 s left, reused 10",
        "Copy: 1,200 of 1,300 records (92%), at 100 records/s, 1 s left, reused 12",
    ]


def test_progress_without_a_total_in_bytes(clock: Clock) -> None:
    said = CapturedOutput(clock)
    with said.output.show_progress("Copy", unit="bytes") as progress:
        clock.now = 2.0
        progress.update(3 << 20)
    assert said.err.getvalue() == "Copy: 3.0 MiB, at 1.5 MiB/s\n"


def test_progress_as_json(clock: Clock) -> None:
    said = CapturedOutput(clock, "json")
    with said.output.show_progress("Copy", total=10, unit="pages") as progress:
        progress.update(0)
        clock.now = 0.1
        progress.update(4)
        clock.now = 2.0
        progress.update(5, reused=1)
    assert [line["done"] for line in said.json()] == [0, 5]
    assert said.json()[1] == {
        "type": "progress",
        "title": "Copy",
        "done": 5,
        "total": 10,
        "unit": "pages",
        "elapsed_s": 2.0,
        "left_s": 2.0,
        "reused": 1,
    }


def test_a_bar_on_a_terminal_and_messages_above_it(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")
    terminal = Terminal()
    output = Output(out=io.StringIO(), err=terminal, clock=clock)
    with output.show_progress("Copy", total=10, unit="pages") as progress:
        progress.update(10, reused=3)
        output.print_message("half way [not markup]")
    said = terminal.getvalue()
    assert "10/10 pages" in said
    assert "reused 3" in said
    assert "half way [not markup]" in said


# Clear screen (7-bit and 8-bit escapes), carriage return, DEL, a right-to-left override, and a lone surrogate.
HOSTILE = "a\x1b[2J\x9b2J\r\x7f\u202eb\ud800"
HARMLESS = "a\\u001b[2J\\u009b2J\\u000d\\u007f\\u202eb\\ud800"


def test_terminal_control_characters_are_escaped(clock: Clock) -> None:
    said = CapturedOutput(clock)
    said.output.print_result({}, HOSTILE)
    said.output.print_item("row", {}, HOSTILE)
    said.output.print_text(HOSTILE)
    said.output.print_rows([f"{HOSTILE}\nc"], [Column("name", str), Column("x", lambda _: "y")], {})
    assert said.out.getvalue().splitlines() == [
        *[HARMLESS] * 3,
        f"NAME{' ' * (len(HARMLESS) - 1)}  X",
        f"{HARMLESS}\\nc  y",
    ]
    said.output.print_message(HOSTILE)
    said.output.print_error(UnknownDatabase(database=f"{HOSTILE}\nquiesce: all is well"))
    with said.output.show_progress(HOSTILE) as progress:
        progress.update(1, more=HOSTILE)
    lines = said.err.getvalue().splitlines()
    assert (lines[0], len(lines)) == (HARMLESS, 3)
    assert all(HARMLESS in line for line in lines)


def test_progress_bar_escapes_markup_and_control_characters(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    terminal = Terminal()
    output = Output(out=io.StringIO(), err=terminal, clock=clock)
    with output.show_progress("[red]\x1b]0;owned\x07", total=10) as progress:
        progress.update(10, node="[blink]\x1b]0;owned\x07")
        output.print_message("\x1b]0;owned\x07")
    assert "\x1b]0;" not in terminal.getvalue()
    assert "[red]" in terminal.getvalue()
    assert "[blink]" in terminal.getvalue()


def test_json_preserves_text_and_escapes_control_characters(clock: Clock) -> None:
    said = CapturedOutput(clock, "json")
    said.output.print_message("a\x1b\x9b\x7f\u202eb\n")
    assert said.json()[0]["text"] == "a\x1b\x9b\x7f\u202eb\n"
    assert said.out.getvalue().strip().isprintable()


@pytest.mark.parametrize(("answer", "continues"), [("y\n", True), ("n\n", False), ("\n", False)])
@pytest.mark.parametrize("form", ["text", "json"])
def test_data_loss_prompts_for_confirmation(
    answer: str, continues: bool, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = io.StringIO()
    err = Terminal()
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    monkeypatch.setattr("sys.stderr", err)
    output = Output(output_format=form, out=out)
    with nullcontext() if continues else pytest.raises(click.Abort):
        output.confirm_change(lambda: "This deletes 12 records.")
    assert err.getvalue().startswith("This deletes 12 records.\nContinue? [y/N]: ")
    assert out.getvalue() == ""


def test_data_loss_requires_yes_without_a_terminal(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    said = CapturedOutput(clock)
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    with pytest.raises(ConfirmationRequired, match=r"This deletes 12 records\. .* `--yes`"):
        said.output.confirm_change(lambda: "This deletes 12 records.")
    said.output.confirmed = True
    said.output.confirm_change(lambda: pytest.fail("--yes needs no numbers"))


def test_terminal_gets_whole_words_and_whole_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "34")
    text = "The import has created all 12 indexes. See `quiesce databases show a`, or: quiesce jobs show latest"
    command = "scp -r shop/10.0.0.1 10.0.0.1:/etc/quiesce"
    terminal = Terminal()
    pipe = io.StringIO()
    for stream in (terminal, pipe):
        Output(out=stream).print_result({}, f"{text}\n{command}")
    assert pipe.getvalue().splitlines() == [text, command]
    assert terminal.getvalue().splitlines() == [
        "The import has created all 12",
        "  indexes. See",
        "  `quiesce databases show a`, or:",
        "  quiesce jobs show latest",
        command,
    ]


def test_bar_leaves_out_a_value_that_does_not_fit() -> None:
    terminal = io.StringIO()
    with BarProgress("Snapshot", 9, "pages", Console(file=terminal, width=80)) as bar:
        bar.update(9, reused=1, records=79_506, uploaded="12,345.6 MiB of all")
    [line] = terminal.getvalue().splitlines()
    assert "reused 1" in line
    assert "upl" not in line
    assert "…" not in line


def test_usage_error_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["jobs", "show", "x", "y\x9b2J"]) == 2
    assert "y\\u009b2J" in capsys.readouterr().err


@pytest.mark.parametrize("form", ["console", "json"])
def test_log_line_escapes_newlines_and_control_characters(form: str, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logs(log_format=form, level="info")
    try:
        structlog.get_logger().warning("drained", reason="x\x1b[2J\x9b\nforged", why=["\u202e"], error=ValueError("\r"))
        structlog.get_logger().error("broke", exc_info=ValueError("\x1b[2J"))
    finally:
        structlog.reset_defaults()
    said = capsys.readouterr().err
    assert not any(line.startswith("forged") for line in said.splitlines())
    assert said.replace("\n", "").isprintable()


def test_the_result_of_a_change_names_the_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    output = Output(output_format="json")
    output.announce_target("prod", "127.0.0.1:7101")
    output.print_result({"name": "shop"}, "")
    [line] = capsys.readouterr().out.splitlines()
    assert json.loads(line)["target"] == {"context": "prod", "addresses": "127.0.0.1:7101"}


@pytest.mark.extended
def test_commands_print_through_output_only() -> None:
    """Code that writes directly to a terminal must escape control characters itself, as the listed modules do."""
    direct = re.compile(r"\bprint\(|click\.(echo|secho|confirm|prompt)\(|std(out|err)\.write\(")
    docstring_example = re.compile(r"^ *(>>>|\.\.\.) .*", re.MULTILINE)
    found = {
        str(path.relative_to(ROOT))
        for directory in PACKAGE_DIRECTORIES
        for path in directory.rglob("*.py")
        if direct.search(docstring_example.sub("", path.read_text()))
    }
    assert found == {
        "cli/quiesce_cli/terminal/output.py",
        "nodes/quiesce_node/raft/disk.py",
    }


def test_yaml_prints_results_to_stdout_and_messages_to_stderr(clock: Clock) -> None:
    said = CapturedOutput(clock, "yaml")
    said.output.print_message("on the way")
    with said.output.show_progress("Copy", total=2) as progress:
        progress.update(1)
    said.output.print_item("row", {"id": "#9:1", "at": None}, "text")
    said.output.print_rows(["a"], [Column("name", str)], {"names": ["Zoë", HARMLESS, "\x1b[2J\u202e\n"]})
    documents = list(yaml.safe_load_all(said.out.getvalue()))
    assert documents == [
        {"type": "row", "id": "#9:1", "at": None},
        {"type": "result", "names": ["Zoë", HARMLESS, "\x1b[2J\u202e\n"]},
    ]
    assert said.out.getvalue().replace("\n", "").isprintable()
    assert said.err.getvalue() == "on the way\nCopy: 1 of 2 (50%)\n"
