"""Tables and progress fit a terminal of 80 columns; `wide`, wider terminals and pipes show everything."""

import io
import re
from collections.abc import Sequence
from operator import itemgetter
from typing import Any

import pytest

from quiesce.client.blocking import coordinator as blocking
from quiesce.errors import Unavailable
from quiesce.v1.jobs_pb2 import JOB_STATE_FAILED, Job
from quiesce.v1.node_pb2 import Member, MemberList, NodeRole, NodeStatus, ServingState
from quiesce.v1.retention_pb2 import RetentionDecision
from quiesce_cli.terminal import clients, main
from quiesce_cli.terminal.console.display import format_table
from quiesce_cli.terminal.output import Column, Output
from tests.support.tools.output import (
    HOUR_MS,
    JOB,
    LONG_ERROR,
    NOW_MS,
    POLICY,
    StubClient,
    Terminal,
    make_snapshot_summary,
)

DRILL = Job(
    id="nightly-drill-20261218T023000.000Z-0", snapshot_id="20261218T183051Z-3fa9c1", drill={"records": 10_000_000},
    state=JOB_STATE_FAILED, started_ms=NOW_MS - HOUR_MS, ended_ms=NOW_MS, error={"message": LONG_ERROR},
)  # fmt: skip
MEMBERS = [Member(node_id=node, address=f"10.20.30.4{node}:7101") for node in (1, 2)]
STATUS = NodeStatus(
    role=NodeRole.NODE_ROLE_FOLLOWER, serving=ServingState.SERVING_STATE_CATCHING_UP, commit_index=12_345_678,
    version="0.1.0",
)  # fmt: skip
ADMIN = StubClient(
    statuses=[(MEMBERS[0], STATUS), (MEMBERS[1], Unavailable(addresses="a:1", seconds=3, detail="no"))],
    members=MemberList(members=MEMBERS),
)
DECISION = RetentionDecision(snapshot_id="20261218T183051Z-3fa9c1", at_ms=NOW_MS, keep=True, reasons=[LONG_ERROR])

# Command, module, class that it uses, answers, and a text that must be complete except on a narrow terminal.
COMMANDS = [
    (["snapshots"], blocking, "Snapshots", {"list": [make_snapshot_summary(0), make_snapshot_summary(1)]},
        "world, customers, orders"),
    (["snapshots"], blocking, "Snapshots", {"list": [make_snapshot_summary(0), make_snapshot_summary(1,
        "b")]}, "bbbbbbbb"),
    (["snapshots", "forget", "--dry-run", "--policy=x"], blocking, "Retention", {"plan": [DECISION]}, LONG_ERROR),
    (["jobs"], blocking, "Backups", {"list": [JOB]}, LONG_ERROR),
    (["jobs", "list", "--kind=drill"], blocking, "Drills", {"list": [DRILL]}, LONG_ERROR),
    (["policies"], blocking, "Policies", {"list": [POLICY]}, "+05:30"),
    (["nodes"], clients, "Client", {"admin": ADMIN}, "catching up"),
]  # fmt: skip
EVERY_COMMAND = pytest.mark.parametrize(("arguments", "module", "client", "answers", "text"), COMMANDS)


@pytest.fixture(autouse=True)
def failed_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    """`quiesce jobs` lists recoveries and drills, too."""
    recovery = Job(
        id="recovery-20261218T183000Z-3fa9c1",
        state="JOB_STATE_FAILED",
        started_ms=1,
        error={"message": LONG_ERROR},
    )
    monkeypatch.setattr(blocking, "Recoveries", StubClient(list=[recovery]))
    monkeypatch.setattr(blocking, "Drills", StubClient(list=[DRILL]))


def capture_output_lines(arguments: Sequence[str], out: io.StringIO) -> list[str]:
    output = Output(out=out, err=io.StringIO())
    main.cli.main(arguments, prog_name="quiesce", obj=output, standalone_mode=False)
    return out.getvalue().splitlines()


@EVERY_COMMAND
def test_a_table_fits_80_columns(
    arguments: list[str], module: Any, client: str, answers: Any, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, client, StubClient(**answers))
    monkeypatch.setenv("COLUMNS", "80")
    lines = capture_output_lines(arguments, Terminal())
    assert len(lines) > 1
    assert [line for line in lines if len(line) > 80] == []


@EVERY_COMMAND
def test_a_wide_terminal_and_a_pipe_show_whole_texts(
    arguments: list[str], module: Any, client: str, answers: Any, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, client, StubClient(**answers))
    monkeypatch.setenv("COLUMNS", "200")
    assert text in "\n".join(capture_output_lines(arguments, Terminal()))
    monkeypatch.setenv("COLUMNS", "80")
    piped = io.StringIO()
    wide = Terminal()
    assert text in "\n".join(capture_output_lines(arguments, piped))
    assert text in "\n".join(capture_output_lines([*arguments, "--output=wide"], wide))
    assert len(wide.getvalue().split("\n")[0]) >= len(piped.getvalue().split("\n")[0])


@pytest.mark.parametrize(("columns", "complete"), [("80", False), ("200", True)])
def test_a_progress_bar_stays_on_one_line(columns: str, complete: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", columns)
    terminal = Terminal()
    with Output(out=io.StringIO(), err=terminal).show_progress("Snapshot", unit="pages") as progress:
        for done in (1, 9_000_000):
            progress.update(done, 10_000_000, reused=1_234_567, records=987_654_321, uploaded="123.4 GiB")
    shown = terminal.getvalue()
    assert "9,000,000/10,000,000 pages" in shown
    assert ("uploaded 123.4 GiB" in shown) == complete
    # Only the end of the bar is the end of a line.
    assert shown.count("\n") == 1


def test_no_color_is_respected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")

    def colours() -> list[str]:
        terminal = Terminal()
        with Output(out=io.StringIO(), err=terminal).show_progress("Snapshot", total=10) as progress:
            progress.update(5)
        return re.findall(r"\x1b\[[0-9;]*3[0-9][0-9;]*m", terminal.getvalue())

    assert colours()
    monkeypatch.setenv("NO_COLOR", "1")
    assert not colours()


def test_columns_align_with_wide_and_combining_characters() -> None:
    rows = [["東京都", "a"], ["Zu\u0308rich", "b"], ["Rome", "c"]]
    out = io.StringIO()
    Output(out=out).print_rows(rows, [Column("City", itemgetter(0)), Column("Id", itemgetter(1))], {})
    assert out.getvalue().splitlines() == ["CITY    ID", "東京都  a", "Zu\u0308rich  b", "Rome    c"]
    lines = format_table([">City", "Id"], rows, width=80).splitlines()
    assert lines[3:6] == ["|東京都|a   |", "|Zu\u0308rich|b   |", "|  Rome|c   |"]


def test_wide_characters_are_cut_at_the_width_of_the_table() -> None:
    assert format_table(["City"], [["東京都" * 9]], width=12).splitlines()[2:4] == ["+----------+", "|東京都 ...|"]
