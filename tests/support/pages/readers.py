"""Types the commands of a page as its reader would, on one machine or on the production fixture.

With `RECORD=1`, the real output replaces the shown output. Each run leaves all output in build/pages.
Comments in a page direct what its reader does not see:

    unseen: COMMAND         runs a command, for example one that causes damage
    until: COMMAND ~ REGEX  repeats a command until it prints a match; without `~`, until it succeeds
    let: NAME REGEX         NAME in later commands is the last match in the latest output
    read: PAGE#ANCHOR       follows a section of another page
    stopped: WORD           ends the daemon that has this argument; also `killed`, and `lost` with its directory
    on: 10.0.0.3            changes to a host of the production fixture, or back to `operator`
    deployed: DIRECTORY     copies the output of `quiesce init` to its hosts, and starts their daemons
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dev.harness.cluster import CREDENTIAL_VARIABLES, STABLE_ELECTION_TIMEOUT, free_port_range, reserve_loopback_subnet
from dev.harness.daemon import SMALL_BALLAST, Daemon
from dev.harness.paths import ROOT
from dev.harness.s3_server import running_s3
from dev.harness.waiting import until
from quiesce.errors import ExitCode, NodeRemoved
from quiesce_core.base.paths import is_bucket_address, parse_repository_address, strip_profile
from tests.support.e2e.production import Host, Production, has_copy_window, open_empty_site, turn_on_in_production
from tests.support.pages.output import record
from tests.support.pages.steps import Step, section, steps, with_ports

_RECORDING = bool(os.environ.get("RECORD"))
# While a page is written, a difference is more likely a mistake than a slow machine.
_PATIENCE_S = 45 if _RECORDING else 120
_READ_ONLY = re.compile(
    r"(\w+=\S+ )*quiesce (--context \S+ )?("
    r"(audit|databases|jobs|nodes|policies|snapshots)( (list|show|why)\b[^;]*| [-|][^;]*)?"
    r"|(status|doctor|history)\b[^;]*)"
)
_DAEMON = re.compile(r"quiesce (up|node|coordinator|web)( [^;]*)?")
_END_OF_BLOCK = "END-OF-PASTED-BLOCK"
_HOME = "/home/ada"


class Reader:
    """Types in an empty directory. A command that runs until it is stopped gets a terminal of its own."""

    def __init__(self, directory: Path) -> None:
        first = free_port_range(10)
        self.ports = {"71": first, "72": first + 5, "24": first + 9 - 80}
        self.placeholders: dict[str, str] = {}
        self.latest_output = ""
        self.transcript: list[str] = []
        self.problems: list[str] = []
        self._directory = directory
        self._background: list[Daemon] = []
        for name in ("examples", "deploy", "proto"):
            (directory / name).symlink_to(ROOT / name)
        self._exported = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **SMALL_BALLAST}
        # A reader has no certificate of the tests.
        self._environment = {
            **{name: value for name, value in os.environ.items() if name not in CREDENTIAL_VARIABLES},
            "XDG_CONFIG_HOME": str(directory / "config"),
            "QUIESCE_CLUSTER": ",".join(f"127.0.0.1:{first + node}" for node in (1, 2, 3)),
            "QUIESCE_COORDINATOR": f"127.0.0.1:{first}",
            "QUIESCE_NODE_ELECTION_TIMEOUT": STABLE_ELECTION_TIMEOUT,
        }

    def follow(self, name: str) -> None:
        """Do all steps of a page, which is named by its path in the project."""
        with self.open(name):
            pass

    @contextmanager
    def open(self, name: str, *, second_test: bool = False) -> Iterator[Callable[[str], None]]:
        """Yield a function that follows a page up to the next step with some text. The rest follows after the block.

        The comment `second test` ends the page, except with `second_test`, where the page begins there.
        """
        page = ROOT / name
        text = page.read_text()
        first_part, _, _ = text.partition("<!-- second test -->")
        # Blanks replace the first part, because a step knows its place in the page.
        pending = deque(steps(" " * len(first_part) + text[len(first_part) :] if second_test else first_part))
        recorded = dict[tuple[int, int], list[str]]()
        assert pending, f"{name} has no commands"

        def follow_up_to(words: str | None) -> None:
            while pending and not (words and words in pending[0].text):
                step = pending.popleft()
                if self._do(step, page.parent) and step.span:
                    recorded[step.span] = record(step.expected, self._to_page(self.latest_output))
            assert pending or not words, f"{name} has no step with `{words}`"

        try:
            yield follow_up_to
            follow_up_to(None)
        finally:
            transcript = ROOT / "build" / "pages" / f"{page.stem}.txt"
            transcript.parent.mkdir(parents=True, exist_ok=True)
            transcript.write_text("".join(self.transcript))
            self.transcript.clear()
            # The author may have changed the page meanwhile.
            if _RECORDING and page.read_text() == text:
                for (start, end), lines in reversed(recorded.items()):
                    text = text[:start] + "".join(f"{line}\n" for line in lines) + text[end:]
                page.write_text(text)

    def run(self, command: str, *expected: str) -> str:
        """Type a command that the page does not show, and return its output."""
        self._do(Step("console", command, expected), ROOT)
        return self.latest_output

    def wait_for(self, command: str, pattern: str = "") -> None:
        """Repeat a command until it prints a match of the pattern. Without a pattern, until it succeeds."""

        def is_done() -> bool:
            code, self.latest_output = self._execute(self._to_fixture(command))
            return bool(re.search(pattern, self.latest_output, re.MULTILINE)) if pattern else code == 0

        try:
            until(is_done, _PATIENCE_S + 10, f"{command} ~ {pattern}", every_s=0.3)
        finally:
            self.transcript.append(f"$ until {command}\n{self._to_page(self.latest_output)}")

    def _do(self, step: Step, folder: Path) -> bool:
        """Do a step of a page in `folder`, and return whether it went as the page says."""
        if step.language == "directive":
            verb, argument = step.text.split(": ", 1)
            if verb != "read":
                self.direct(verb, argument)
                return True
            name, _, anchor = argument.partition("#")
            for linked_step in steps(section((folder / name).read_text(), anchor)):
                self._do(linked_step, (folder / name).parent)
            return True
        if "import SparkSession" in step.text and not os.environ.get("SPARK"):
            # Only `make test-spark` installs it.
            return True
        began_s = time.monotonic()
        text = self._to_fixture(step.text)
        is_typed = step.language == "console"
        daemon = self._start_daemon(text) if is_typed and _DAEMON.fullmatch(text) else None
        while True:
            if daemon:
                code = daemon.exit_code or 0
                self.latest_output = daemon.log.read_text()
            elif step.language == "python":
                code, self.latest_output = self._run_program([sys.executable, "-c", text])
            else:
                code, self.latest_output = self._execute(text)
            output = self._to_page(self.latest_output)
            problem = _find_problem(step, code, output)
            # The cluster may not know yet what has just happened. Then look again.
            may_repeat = daemon.running if daemon else is_typed and _READ_ONLY.fullmatch(step.text)
            if not problem or not may_repeat or time.monotonic() > began_s + _PATIENCE_S:
                break
            time.sleep(0.5)
        self.transcript.append(f"$ {step.text}  # {time.monotonic() - began_s:.0f} s {problem}\n{output}")
        if problem:
            self.problems.append(self.transcript[-1])
            assert _RECORDING, self.transcript[-1]
        return not problem

    def direct(self, verb: str, argument: str) -> None:
        """Do what a directive says."""
        if verb == "unseen":
            self.run(argument)
        elif verb == "until":
            self.wait_for(*argument.split(" ~ ", 1))
        elif verb == "let":
            name, pattern = argument.split(" ", 1)
            matches = re.findall(pattern, self.latest_output, re.MULTILINE)
            assert matches, f"no {argument} in\n{self.latest_output}"
            self.placeholders[name] = matches[-1]
        else:
            assert verb in ("stopped", "killed", "lost"), f"`{verb}` needs the production fixture"
            for name in argument.split():
                daemon = next(
                    daemon for daemon in self._background[::-1] if name in daemon.arguments and daemon.running
                )
                if verb == "stopped":
                    daemon.stop()
                daemon.kill()
                if verb == "lost":
                    shutil.rmtree(self._directory / name)

    def type_into_python(self, text: str) -> str:
        """Type lines into a Python shell, each of which must work, and return what it prints."""
        code, output = self._run_program([sys.executable, "-i", "-q"], f"{self._to_fixture(text)}\n\n")
        assert code == 0, output
        assert not re.search(r"Traceback|SyntaxError|IndentationError", output), output
        return self._to_page(output)

    def _to_fixture(self, text: str) -> str:
        """Return a command with the values of this run."""
        return re.sub(r"\w+", lambda word: self.placeholders.get(word[0], word[0]), self._localize(text))

    def _localize(self, text: str) -> str:
        return with_ports(text, self.ports)

    def _list_shown_values(self) -> dict[str, str]:
        """Return what pages show for the paths and addresses of this run."""
        ports = [*range(7100, 7105), *range(7200, 7204), 2480, 9000]
        return {str(self._directory): _HOME} | {f":{with_ports(str(port), self.ports)}": f":{port}" for port in ports}

    def _to_page(self, output: str) -> str:
        """Return output with the paths and addresses of the pages. Columns stay aligned."""
        shown_values = self._list_shown_values() | {str(ROOT): f"{_HOME}/quiesce"}

        def replace_word(match: re.Match[str]) -> str:
            word = match[1]
            for actual, shown in shown_values.items():
                word = word.replace(actual, shown)
            return f"{word}  ".ljust(len(match[0])) if match[2] else word

        return re.sub(r"(\S+)( {2,})?", replace_word, output)

    def _execute(self, text: str) -> tuple[int, str]:
        """Return the exit code and the output. Only what needs a shell gets one, because a forked start is quicker."""
        if export := re.match(r"export (\w+)=", text):
            # Messages on standard error are not part of the value.
            script = f'exec 2> export.log; {text}; printf %s "${export[1]}"'
            code, self._exported[export[1]] = self._run_program(["bash", "-c", script])
            return code, ""
        if text.startswith("unset "):
            del self._exported[text.split()[1]]
            return 0, ""
        if (arguments := _split_arguments(text)) is None:
            return self._run_program(["bash", "-c", text])
        process = self._start(arguments, "command.log")
        try:
            return process.wait(300), process.log.read_text()
        finally:
            process.kill()
            process.log.unlink()

    def _run_program(self, command: list[str], typed: str = "") -> tuple[int, str]:
        done = subprocess.run(
            command, cwd=self._directory, env=self._environment | self._exported, timeout=300,
            text=True, input=typed, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip
        return done.returncode, done.stdout

    def _start(self, arguments: list[str], log_name: str) -> Daemon:
        environment = self._environment | self._exported
        process = Daemon(arguments, self._directory / log_name, directory=self._directory, environment=environment)
        process.start()
        return process

    def _start_daemon(self, text: str) -> Daemon:
        arguments = _split_arguments(text)
        assert arguments, text
        daemon = self._start(arguments, f"terminal-{len(self._background)}.log")
        self._background.append(daemon)
        ready = {"up": "is ready", "coordinator": "ready", "web": "status page", "node": ""}[arguments[0]]
        until(lambda: not daemon.running or ready in daemon.log.read_text(), 60, text)
        return daemon

    def finish(self) -> None:
        """Report the problems of a recording. Press Ctrl-C in every terminal, which must end its daemon cleanly."""
        running = [daemon for daemon in self._background if daemon.running]
        for daemon in running:
            os.kill(daemon.pid, signal.SIGINT)
        codes = {daemon.wait(60) for daemon in running}
        assert not self.problems, "\n".join(self.problems)
        assert codes <= {0, 130, NodeRemoved.exit_code}

    def kill(self) -> None:
        for daemon in self._background:
            daemon.kill()


class LoopbackReader(Reader):
    """Pastes the `bash` blocks of a page into one shell, without pauses or retries. Every command must succeed.

    On the page, 127.0.0.1, 127.0.0.2 and so on are hosts with the default ports, as `quiesce init` sets.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._subnet = reserve_loopback_subnet()
        # The page's commands find the cluster through the context that `quiesce init` writes.
        del self._environment["QUIESCE_CLUSTER"]
        del self._environment["QUIESCE_COORDINATOR"]
        # The page must activate the virtual environment itself, as in a clone.
        del self._exported["PATH"]
        programs = str(Path(sys.executable).parent)
        self._environment["PATH"] = os.pathsep.join(path for path in os.get_exec_path() if path != programs)
        (directory / ".venv").symlink_to(sys.prefix)
        (directory / "dev").symlink_to(ROOT / "dev")
        self._log = directory / "shell.log"
        with self._log.open("ab") as log:
            self._shell = subprocess.Popen(
                ["bash", "-e", "-o", "pipefail"], cwd=directory, env=self._environment | self._exported,
                stdin=subprocess.PIPE, stdout=log, stderr=subprocess.STDOUT, bufsize=0, start_new_session=True,
            )  # fmt: skip

    def _execute(self, text: str) -> tuple[int, str]:
        assert self._shell.stdin is not None
        self._log.write_text("")
        self._shell.stdin.write(f"{text}\necho {_END_OF_BLOCK}\n".encode())
        until(lambda: self._shell.poll() is not None or _END_OF_BLOCK in self._log.read_text(), 200, text)
        return self._shell.returncode or 0, self._log.read_text().replace(f"{_END_OF_BLOCK}\n", "")

    def kill(self) -> None:
        """Kill the shell, and the daemons that it started in the background."""
        with self._shell, suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)

    def _localize(self, text: str) -> str:
        return text.replace("127.0.0.", f"{self._subnet}.")

    def _list_shown_values(self) -> dict[str, str]:
        return {str(self._directory): f"{_HOME}/quiesce", f"{self._subnet}.": "127.0.0."}


class ProductionReader(Reader):
    """Types on the machines of the production fixture, and plays the part of systemd."""

    def __init__(self, site: Production) -> None:
        super().__init__(site.operator)
        self.site = site
        self._host: Host | None = None
        self._environment = site.environment
        self.addresses = {
            "s3://offsite/shop?profile=offsite": site.offsite,
            "s3://backups/shop": site.repository,
            "s3://backups/staging": site.s3.address("staging"),
            "s3://lake/store": site.s3.address("lake/store"),
            "https://chat.example.com": site.alarm_receiver.url,
            "https://hc-ping.com": site.alarm_receiver.url,
            "/media/safe": str(site.kit.parent),
            "10.0.0": site.subnet,
        }

    def _localize(self, text: str) -> str:
        text = text if self._host is None else self._host.localize_paths(text)
        for shown, actual in self.addresses.items():
            # The address of a test's bucket has a query already.
            text = text.replace(f"{shown}?", f"{actual}&").replace(f" {shown}", f" {shlex.quote(actual)}")
            text = re.sub(rf"{re.escape(shown)}(?!\?)", actual, text)
        return text

    def _list_shown_values(self) -> dict[str, str]:
        values = {str(host.root): "" for host in self.site.hosts.values()} | {str(self.site.operator): _HOME}
        for shown, actual in self.addresses.items():
            values[actual] = shown
            if is_bucket_address(actual):
                values |= {str(parse_repository_address(actual)): shown, strip_profile(actual): strip_profile(shown)}
        return values

    def _execute(self, text: str) -> tuple[int, str]:
        text = re.sub(r"^sudo (-u quiesce )?", "", text)
        if not text.startswith(("systemctl ", "journalctl ")):
            return super()._execute(text)
        assert self._host is not None
        _, verb, *units = text.split()
        daemons = [self._host.daemons[unit.removeprefix("quiesce-")] for unit in units]
        if verb == "-u":
            daemons[0].wait_for_failure()
            return 0, daemons[0].tail()
        assert verb in ("start", "stop", "restart", "kill"), text
        for daemon in daemons:
            if verb == "kill":
                daemon.kill()
            elif verb != "start":
                daemon.stop()
        if verb in ("start", "restart"):
            self.site.start(*daemons)
        return 0, ""

    def direct(self, verb: str, argument: str) -> None:
        site = self.site
        if verb == "on":
            self._host = None if argument == "operator" else site.hosts[self._localize(argument)]
            self._directory = site.operator if self._host is None else self._host.root
            self._environment = (self._host or site).environment
        elif verb == "deployed":
            site.deploy(argument)
        elif (verb, argument) == ("lost", "site"):
            site.lose_site()
        elif verb == "lost":
            for address in self._localize(argument).split():
                site.hosts[address].daemons["node"].kill()
                shutil.rmtree(site.hosts[address].data)
        else:
            super().direct(verb, argument)


def _find_problem(step: Step, code: int, output: str) -> str:
    shows_error = any(line.startswith("quiesce: ") for line in step.expected)
    # The machine of the tests may have a disk on which no node should run.
    shows_findings = code == ExitCode.ATTENTION and (step.expected or "doctor --config" in step.text)
    if code and not shows_error and not shows_findings:
        return f"PROBLEM: exit code {code}"
    return f"PROBLEM: did not print {missing}" if (missing := step.missing(output)) else ""


def _split_arguments(text: str) -> list[str] | None:
    """Return the arguments of a line that only starts `quiesce`; None if the line needs a shell."""
    lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    words = list(lexer)
    if words[:1] != ["quiesce"] or "$" in text or any(set(word) <= set("();<>|&") for word in words):
        return None
    return words[1:]


@contextmanager
def open_local_reader(directory: Path, *, up: bool = False, s3: bool = False) -> Iterator[Reader]:
    """Yield a reader on one machine, if wanted with `quiesce up`, or with an S3 server at port 9000 of the page."""
    with ExitStack() as stack:
        server = stack.enter_context(running_s3(directory / ".s3")) if s3 else None
        reader = Reader(directory)
        stack.callback(reader.kill)
        if server:
            reader.ports["90"] = server.port
        if up:
            reader.run("quiesce up")
        yield reader
        reader.finish()


@contextmanager
def open_loopback_reader(directory: Path) -> Iterator[Reader]:
    """Yield a reader who runs the daemons of several hosts on one machine."""
    reader = LoopbackReader(directory)
    try:
        yield reader
        reader.finish()
    finally:
        reader.kill()


@contextmanager
def open_site_reader(directory: Path, *, installed: bool = True) -> Iterator[ProductionReader]:
    """Yield a reader at an empty site, or at a cluster with a recovery window in both repositories."""
    with open_empty_site(directory) as site, ExitStack() as stack:
        site.kit = site.kit.with_name("recovery-kit.toml")
        reader = ProductionReader(site)
        stack.callback(reader.kill)
        if installed:
            site.create()
            turn_on_in_production(site)
            until(lambda: has_copy_window(site.read_status()), 120, "the copy has changes")
        site.kit.parent.mkdir(exist_ok=True)
        yield reader
        reader.finish()
