"""The commands of the guides run as they stand, against a real cluster, and print what they are said to print."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from quiesce import create, reasons
from quiesce.errors import ExitCode, NotAuthenticated
from scripts.harness.cli import refused
from scripts.harness.cluster import CREDENTIAL_VARIABLES, STABLE_LEADER, free_port_range
from scripts.harness.daemon import Daemon
from scripts.harness.s3_server import running_s3
from scripts.harness.waiting import until
from tests.support.e2e.console import Step, program, section, steps, with_ports
from tests.support.e2e.production import DAILY, Host, Production, open_empty_site

SERVES_WITHIN_S = 120
# The loss of the site may cost only writes that are younger than this.
_RPO_S = 5
# Commands that change nothing.
_LOOKS = re.compile(
    r"quiesce jobs show --watch .*|"
    r"quiesce (--context \S+ )?(audit|databases|doctor|drills|jobs|nodes|policies|snapshots)"
    r"( (list|show|why)\b[^;|]*| -[^;|]*)?"
    r"|quiesce (status|doctor)( \| grep \w+)?"
)
_STAY = ("quiesce up", "quiesce node ", "quiesce coordinator ", "quiesce web")


class Reader:
    """Types the steps of a guide in an empty directory; what runs until it is stopped gets a terminal of its own."""

    def __init__(self, directory: Path, root: Path) -> None:
        first = free_port_range(9)
        self.ports = {"71": first, "72": first + 4, "24": first + 8 - 80}
        self._directory = directory
        self._background: list[Daemon] = []
        self._guides = root / "docs" / "guide"
        for name in ("examples", "deploy"):
            (directory / name).symlink_to(root / name)
        # A reader has no certificate of the tests.
        self._environment = {
            **{name: value for name, value in os.environ.items() if name not in CREDENTIAL_VARIABLES},
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(directory / "config"),
            "QUIESCE_CLUSTER": ",".join(f"127.0.0.1:{first + node}" for node in (1, 2, 3)),
            "QUIESCE_COORDINATOR": f"127.0.0.1:{first}",
            "QUIESCE_NODE_ELECTION_TICKS": STABLE_LEADER["election-ticks"],
        }

    def here(self, step: Step) -> Step:
        """Return the step with the ports of this cluster."""
        expected = tuple(with_ports(line, self.ports) for line in step.expected)
        return replace(step, text=with_ports(step.text, self.ports), expected=expected)

    def do(self, step: Step) -> str:
        """Do what a step says, and return its output."""
        text = step.text
        if step.language == "happening":
            return self._happens(*text.split(": ", 1))
        if "import SparkSession" in text and not os.environ.get("SPARK"):
            # Only `make spark` installs it.
            return ""
        if step.language == "console" and text.startswith(_STAY) and ";" not in text:
            return self._stays(text, step)
        (code, output), deadline = self._runs(text, step), time.monotonic() + SERVES_WITHIN_S
        # The cluster may not be ready yet, or not know yet what has just happened. Then ask again.
        while _LOOKS.fullmatch(text) and time.monotonic() < deadline and (code or step.missing(output)):
            time.sleep(0.2)
            code, output = self._runs(text, step)
        # The machine of the tests may have a disk on which no node should run.
        examined = text.startswith("quiesce doctor --config") and code == ExitCode.ATTENTION
        assert code == 0 or examined, f"{text}\n{output}"
        return output

    def follow(self, guide: str) -> int:
        """Do all steps of a guide, check what they print, and return their number."""
        done = 0
        for step in map(self.here, steps(guide)):
            output = self.do(step)
            assert not step.missing(output), f"{step.text}\nmust print {step.missing(output)}, but printed\n{output}"
            done += 1
        return done

    def _runs(self, text: str, step: Step) -> tuple[int, str]:
        """Return the exit code and the output. Only what needs a shell gets one, and the installed `quiesce`."""
        if step.language == "console" and (arguments := _arguments(text)) is not None:
            process = self._quiesce(arguments, self._directory / "command.log")
            try:
                return process.wait(300), process.log.read_text()
            finally:
                process.kill()
                process.log.unlink()
        command = [sys.executable, "-c", text] if step.language == "python" else ["bash", "-c", text]
        done = subprocess.run(
            command, cwd=self._directory, env=self._environment, timeout=300,
            text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL, check=False,
        )  # fmt: skip
        return done.returncode, done.stdout

    def _quiesce(self, arguments: list[str], log: Path) -> Daemon:
        process = Daemon(arguments, log, directory=self._directory, environment=self._environment)
        process.start()
        return process

    def type_into_python(self, text: str) -> str:
        """Type lines into a Python shell, each of which must work, and return what it prints."""
        done = subprocess.run(
            [sys.executable, "-i", "-q"], cwd=self._directory, env=self._environment, timeout=150,
            text=True, input=f"{text}\n\n", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=True,
        )  # fmt: skip
        assert not re.search(r"Traceback|SyntaxError|IndentationError", done.stdout), done.stdout
        return done.stdout

    def _happens(self, what: str, to: str) -> str:
        """Do to processes, named by their data directory or command, what a disaster or an operator does to them."""
        if what == "read":
            page, _, anchor = to.partition("#")
            self.follow(section((self._guides / page).read_text(), anchor))
            return ""
        if what == "unseen":
            code, output = self._runs(to, Step("unseen", to))
            assert code == 0, output
            return ""
        for name in to.split():
            process = next(
                process for process in reversed(self._background) if name in process.arguments and process.running
            )
            if what == "stopped":
                process.stop(60)
                continue
            process.kill()
            if what == "lost":
                shutil.rmtree(self._directory / name)
        return ""

    def _stays(self, text: str, step: Step) -> str:
        arguments = _arguments(text)
        assert arguments, text
        process = self._quiesce(arguments, self._directory / f"terminal-{len(self._background)}.log")
        self._background.append(process)
        if arguments[0] == "coordinator" and not step.expected:
            # A reader types slowly enough for the cluster to start.
            step = replace(step, expected=("ready cluster=",))
        until(lambda: not process.running or not step.missing(process.log.read_text()), SERVES_WITHIN_S, text)
        assert not step.missing(process.log.read_text()), process.log.read_text()
        return process.log.read_text()

    def interrupt(self) -> list[int]:
        """Press Ctrl-C in every terminal, and return the exit codes."""
        for process in self._background:
            if process.running:
                os.kill(process.pid, signal.SIGINT)
        return [process.wait(60) for process in self._background]

    def kill(self) -> None:
        for process in self._background:
            process.kill()


class ProductionReader(Reader):
    """Types the steps of a guide on the production fixture, and plays the part of systemd."""

    def __init__(self, site: Production, root: Path) -> None:
        super().__init__(site.operator, root)
        self._site = site
        self._host: Host | None = None
        self._environment = site.environment | {"PATH": self._environment["PATH"]}
        site.kit.parent.mkdir()

    def here(self, step: Step) -> Step:
        """Return the step with the addresses and paths of the fixture."""
        site = self._site
        text = step.text if self._host is None else self._host.localize_paths(step.text)
        for documented, actual in {
            "s3://offsite/shop?profile=offsite": site.offsite,
            "s3://backups/shop": shlex.quote(site.repository),
            "s3://backups/staging": shlex.quote(site.s3.address("staging")),
            "s3://lake/store": shlex.quote(site.s3.address("lake/store")),
            "https://chat.example.com": site.alarm_receiver.url,
            "https://hc-ping.com": site.alarm_receiver.url,
            "/media/safe": str(site.kit.parent),
            "10.0.0": site.subnet,
        }.items():
            text = text.replace(documented, actual)
        return replace(step, text=text, expected=tuple(line.replace("10.0.0", site.subnet) for line in step.expected))

    def _runs(self, text: str, step: Step) -> tuple[int, str]:
        if not text.startswith(("systemctl ", "journalctl ")):
            return super()._runs(text, step)
        assert self._host is not None
        _, verb, unit = text.split()
        daemon = self._host.daemons[unit.removeprefix("quiesce-")]
        actions: dict[str, Callable[[], object]] = {
            "start": lambda: self._site.start(daemon),
            "stop": daemon.stop,
            "kill": daemon.kill,
            "-u": daemon.wait_for_failure,
        }
        actions[verb]()
        return 0, daemon.tail()

    def _happens(self, what: str, to: str) -> str:
        if what == "on":
            self._host = None if to == "operator" else self._site.hosts[to]
            machine = self._site if self._host is None else self._host
            self._directory = self._site.operator if self._host is None else self._host.root
            self._environment = machine.environment | {"PATH": self._environment["PATH"]}
        elif what == "deployed":
            self._site.deploy(to)
        elif (what, to) == ("lost", "site"):
            self._site.lose_site()
        elif what == "lost":
            for address in to.split():
                self._site.hosts[address].daemons["node"].kill()
                shutil.rmtree(self._site.hosts[address].data)
        else:
            return super()._happens(what, to)
        return ""


def _arguments(text: str) -> list[str] | None:
    """Return the arguments of a line that only starts `quiesce`; None if the line needs a shell."""
    lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    words = list(lexer)
    if words[:1] != ["quiesce"] or "$" in text or any(set(word) <= set("();<>|&") for word in words):
        return None
    return words[1:]


@pytest.fixture
def reader(tmp_path: Path, project_root: Path) -> Iterator[Reader]:
    found = Reader(tmp_path, project_root)
    yield found
    found.kill()


@pytest.fixture
def chapter(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The name of a chapter. For the one about repositories, there is an S3 server at port 9000 of the guide."""
    name: str = request.param
    if name != "repositories":
        yield name
        return
    with running_s3(tmp_path_factory.mktemp("s3")) as server:
        request.getfixturevalue("reader").ports["90"] = server.port
        yield name


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("chapter", "codes"),
    [
        ("quickstart", {0, 130}),
        ("command-line", {0, 130}),
        ("membership", {0, reasons.node_removed.exit_code}),
        ("upgrades", {0, 130}),
        ("disks", {-signal.SIGKILL}),
        ("schedules", {0, 130}),
        ("drills", {0, 130}),
        ("recover-records", {0, 130}),
        ("nightly", {0, 130}),
        ("monitoring", {0, 130}),
        ("retention", {0, 130}),
        ("repositories", {0, 130}),
        ("security", {0, 130}),
        ("orientdb-files", set()),
        ("console", {0, 130}),
        ("web", {0, 130}),
    ],
    indirect=["chapter"],
)
def test_guide_commands_print_documented_output(
    chapter: str, codes: set[int], reader: Reader, project_root: Path
) -> None:
    guide = (project_root / "docs" / "guide" / f"{chapter}.md").read_text()
    assert reader.follow(guide) > 4
    assert set(reader.interrupt()) <= codes


@pytest.mark.timeout(400)
@pytest.mark.parametrize("page", ["disaster.md", "snapshots.md", "continuous-backup.md", "parquet.md"])
def test_guide_runs_on_production_fixture(page: str, tmp_path: Path, project_root: Path) -> None:
    with open_empty_site(tmp_path) as site:
        assert ProductionReader(site, project_root).follow((project_root / "docs" / "guide" / page).read_text()) > 4


@pytest.mark.timeout(600)
@pytest.mark.promise("P15", fault="the site is lost under writes")
def test_production_then_disaster_guide_keeps_writes_users_and_alarms(tmp_path: Path, project_root: Path) -> None:
    """P15, for an operator who does only what the two pages say."""
    guides = project_root / "docs" / "guide"
    restore_steps, resume_steps = section((guides / "disaster.md").read_text(), "all-nodes-are-lost").split("**3. ")
    with open_empty_site(tmp_path) as site:
        reader, receiver = ProductionReader(site, project_root), site.alarm_receiver
        reader.follow((guides / "production.md").read_text())
        assert "no webhook" not in site.run("doctor")
        staging_doctor = ("warning backups Policy nightly is paused", "has no webhook and no heartbeat")
        step = Step("console", "quiesce --context staging doctor", staging_doctor)
        assert not step.missing(reader.do(step))

        site.application_ca = site.kit.with_name("ca.crt")
        site.run("users", "create", "leaver", "--role", "reader", "--no-password")
        deleted_token = site.run("users", "tokens", "create", "leaver").strip()
        site.back_up()
        site.run("console", "--database", "orders", "-c", "CREATE CLASS Sale")
        site.run("users", "create", "joiner", "--role", "writer", "--no-password")
        site.application_token = site.run("users", "tokens", "create", "joiner").strip()
        site.run("users", "delete", "leaver", "--yes")
        with site.connect_application() as client:
            client.write("orders", [create({"must_survive": True}, class_name="Sale")])
            loss_s = time.monotonic() + _RPO_S
            while time.monotonic() < loss_s:
                client.write("orders", [create({"must_survive": False}, class_name="Sale")])
                time.sleep(0.1)
        site.kill()
        receiver.heartbeats.clear()
        receiver.reports.clear()

        reader.follow(restore_steps)
        with site.connect_application(4, 5, 6) as client:
            assert list(client.query("orders", "SELECT FROM Sale WHERE must_survive = true"))
        refused(site.try_run("databases", QUIESCE_TOKEN=deleted_token), NotAuthenticated)
        until(lambda: "error    Policy nightly is paused" in site.try_run("status").output, 60, "the pause is an error")
        reader.follow(resume_steps)
        until(lambda: receiver.heartbeats, 60, "the new cluster sends a heartbeat")
        until(lambda: "Healthy." in site.try_run("status").output, 60, "the cluster is healthy")

        # A failed backup is reported at once. Most other failures must last for 30 s.
        site.run("policies", "create", "failing", *DAILY, "--retries", "0", "--database", "orders")
        site.run("databases", "drop", "orders", "--yes")
        site.run("policies", "run", "failing")
        until(lambda: "backup-failed" in str(receiver.reports), 60, "the webhook gets the next failure")


@pytest.mark.timeout(900)
def test_readme_commands_work_in_their_order(reader: Reader, project_root: Path) -> None:
    reader.do(reader.here(Step("console", "quiesce up", ("is ready",))))
    expected_by_words = {
        "quiesce status": "Recovery window: … to",
        "quiesce undo": "Undid statement",
        "quiesce web": "status page",
    }
    statement_id = ""
    for step in steps(section((project_root / "README.md").read_text(), "use-it")):
        if step.language != "console":
            continue
        command = step.text.partition("  # ")[0].strip().replace("STATEMENT", statement_id)
        expected = tuple(expected_by_words.pop(words) for words in list(expected_by_words) if words in command)
        typed = reader.here(Step("console", command, expected))
        output = reader.do(typed)
        assert not typed.missing(output), f"{command}\n{output}"
        if command.startswith("quiesce history"):
            statement_id = output.splitlines()[-1].split()[0]
    assert not expected_by_words


@pytest.mark.timeout(200)
@pytest.mark.parametrize("page", ["README.md", "docs/guide/client.md"])
def test_python_examples_print_documented_output(reader: Reader, project_root: Path, page: str) -> None:
    quickstart = (project_root / "docs" / "guide" / "quickstart.md").read_text()
    reader.do(reader.here(next(step for step in steps(quickstart) if step.text == "quiesce up")))
    examples = reader.here(program((project_root / page).read_text()))
    assert examples.expected
    output = reader.type_into_python(examples.text)
    assert not examples.missing(output), output
    in_order = replace(examples, expected=("…".join(examples.expected),))
    assert not in_order.missing(output), output
