"""quiesce support-bundle: collects in one file what a maintainer needs to help. It has no records and no secrets."""

from __future__ import annotations

import asyncio
import io
import json
import os
import platform
import re
import shutil
import subprocess
import tarfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, is_dataclass
from functools import partial
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import click

from quiesce.client import AsyncCoordinator
from quiesce.contexts import read_contexts
from quiesce.errors import FileUnusable, QuiesceError
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms, format_rfc3339, format_size
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.policies_pb2 import Policy
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.doctor.command import DoctorReport, config_option, format_findings, run_all_checks
from quiesce_cli.terminal.options import cluster_option, coordinator_option, find_credentials
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_coordinator.health.state import await_result_or_error
from quiesce_core.base.durable_files import write_user_file

# The end of a longer log is kept, and the beginning of other texts.
MAX_TEXT_BYTES = 4 << 20
MAX_BUNDLE_BYTES = 32 << 20
_METRICS_TIMEOUT_S = 5.0
_JOURNAL_TIMEOUT_S = 20.0
_SYSTEMD_UNITS = ("quiesce-node", "quiesce-coordinator")
_HOST_FILES = ("/etc/os-release", "/proc/loadavg", "/proc/meminfo", "/proc/pressure/io", "/proc/self/mountinfo")
_COORDINATOR_TIMEOUT_S = 5.0
_MAX_JOBS = 100


@click.command(name="support-bundle")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@config_option
@click.option(
    "--log",
    "logs",
    multiple=True,
    type=click.Path(path_type=Path, exists=True),
    metavar="PATH",
    help="Also include the end of this log, or of all files in this directory. Can be repeated.",
)
@cluster_option
@coordinator_option
@pass_output
def write_support_bundle(
    output: Output, file: Path, files: Sequence[Path], logs: Sequence[Path], cluster: str, coordinator: str
) -> None:
    """Write FILE, an archive with the state of a cluster, for those who help you.

    $ quiesce support-bundle shop.tar.gz

    It has the result of `quiesce doctor`, the state of nodes, policies and backups, and versions. With --config, it
    also has the configuration, metrics and recent log of a daemon on this machine. It has no records, passwords,
    tokens or keys, but names and addresses. It takes less than two minutes, also if nodes do not answer.
    """
    if file.exists():
        raise FileUnusable(file=file, detail="it already exists")
    bundle = SupportBundle(collect_known_secrets())
    for name, collect in _iter_part_collectors(run_all_checks(files, cluster, coordinator), logs):
        bundle.add_part(name, collect)
    bundle.write_archive(file)
    size = file.stat().st_size
    output.print_result(
        {"file": str(file), "bytes": size, "missing": bundle.missing},
        "\n".join(
            [
                *(f"Missing: {name}: {reason}" for name, reason in bundle.missing.items()),
                f"{file} has {format_size(size)}. Look through it before you send it: tar -xzf {file}",
            ]
        ),
    )


class SupportBundle:
    """The texts of an archive, without secrets.

    Args:
        secrets: texts that are removed wherever they stand.
    """

    def __init__(self, secrets: Sequence[str] = ()) -> None:
        self.texts: dict[str, str] = {}
        # Why a part is not there, or not complete, by its name.
        self.missing: dict[str, str] = {}
        self._secrets = secrets
        self._remaining_bytes = MAX_BUNDLE_BYTES

    def add_part(self, name: str, collect: Callable[[], str]) -> None:
        """Add a text. If it cannot be collected, the bundle says why."""
        try:
            # A secret must not be cut before it is recognized.
            text = redact_secrets(collect(), self._secrets)
        except (QuiesceError, OSError, ValueError, subprocess.SubprocessError) as error:
            self.missing[name] = redact_secrets(str(error), self._secrets)
            return
        limit = min(MAX_TEXT_BYTES, self._remaining_bytes)
        if len(text) > limit:
            self.missing[name] = f"only {format_size(limit)} of {format_size(len(text))} are included"
            text = text[len(text) - limit :] if name.startswith("logs/") else text[:limit]
        self._remaining_bytes -= len(text)
        self.texts[name] = text

    def write_archive(self, file: Path) -> None:
        """Write the archive. Only the user can read it. Raises FileUnusable."""
        texts = {**self.texts, "missing.json": _format_json(self.missing)}
        stream = io.BytesIO()
        with tarfile.open(fileobj=stream, mode="w:gz") as archive:
            for name, text in texts.items():
                content = text.encode(errors="replace")
                entry = tarfile.TarInfo(f"quiesce-support/{name}")
                entry.size, entry.mtime, entry.mode = len(content), int(time.time()), 0o600
                archive.addfile(entry, io.BytesIO(content))
        write_user_file(file, stream.getvalue(), secret=True)


async def _fetch_policies_and_jobs(
    coordinator: str,
) -> tuple[Sequence[Policy] | QuiesceError, Sequence[Job] | QuiesceError]:
    async with AsyncCoordinator(coordinator, **find_credentials(coordinator)) as client:
        policies, jobs = await asyncio.gather(
            await_result_or_error(client.policies.list(), coordinator, _COORDINATOR_TIMEOUT_S),
            await_result_or_error(client.backups.list(limit=_MAX_JOBS), coordinator, _COORDINATOR_TIMEOUT_S),
        )
    return (
        policies if isinstance(policies, QuiesceError) else to_protos(policies),
        jobs if isinstance(jobs, QuiesceError) else to_protos(jobs),
    )


def _iter_part_collectors(report: DoctorReport, logs: Sequence[Path]) -> Iterator[tuple[str, Callable[[], str]]]:
    """Yield the name of each part, and the function that collects it. The most important parts come first."""
    yield "doctor.txt", lambda: format_findings(report.findings)
    yield "versions.json", _collect_versions
    for member, status in report.state.nodes:
        yield f"nodes/{member.node_id}.json", partial(_format_response, status)
    if report.state.cluster_error is not None:
        yield "nodes", lambda: _format_response(report.state.cluster_error)
    policies, jobs = asyncio.run(_fetch_policies_and_jobs(report.coordinator))
    yield "policies.json", lambda: _format_response(policies)
    yield "backups.json", lambda: _format_response(jobs)
    yield "host.txt", _collect_host_info
    for daemon in report.daemons:
        name = daemon.name.removeprefix("the ").replace(" ", "-")
        yield f"configuration/{name}.json", partial(_format_json, daemon.settings)
        if daemon.metrics:
            yield f"metrics/{name}.txt", partial(_fetch_metrics, daemon.metrics)
    if report.daemons and shutil.which("journalctl"):
        for unit in _SYSTEMD_UNITS:
            yield f"logs/{unit}.txt", partial(_read_systemd_journal, unit)
    for log in logs:
        for log_file in sorted(filter(Path.is_file, log.iterdir())) if log.is_dir() else [log]:
            yield f"logs/{log_file.name}", partial(_read_log_tail, log_file)


def _format_response(response: object) -> str:
    if isinstance(response, QuiesceError):
        raise response
    return _format_json(to_json_form(response))


def _format_json(value: Any) -> str:
    return json.dumps(asdict(value) if is_dataclass(value) else value, indent=1, default=str)  # type: ignore[arg-type]


def _collect_versions() -> str:
    packages = {package.name: package.version for package in distributions()}
    return _format_json(
        {"written": format_rfc3339(clock_ms()), "python": platform.python_version(), "packages": packages}
    )


def _collect_host_info() -> str:
    """Return facts about this machine."""
    parts = [f"{platform.platform()}, {os.cpu_count()} processors"]
    for name in _HOST_FILES:
        path = Path(name)
        parts.append(f"== {name}\n{path.read_text() if path.exists() else 'missing'}")
    return "\n".join(parts)


def _fetch_metrics(address: str) -> str:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=_METRICS_TIMEOUT_S) as response:
        return str(response.read(MAX_TEXT_BYTES).decode())


def _read_systemd_journal(unit: str) -> str:
    """Return the log of a systemd unit since the day before yesterday."""
    command = ["journalctl", "--unit", unit, "--since", "-2d", "--lines", "20000", "--no-pager", "--output", "cat"]
    process = subprocess.run(
        command, capture_output=True, text=True, errors="replace", timeout=_JOURNAL_TIMEOUT_S, check=True
    )
    return process.stdout


def _read_log_tail(log: Path) -> str:
    with log.open("rb") as stream:
        if (size := log.stat().st_size) > MAX_TEXT_BYTES:
            stream.seek(size - MAX_TEXT_BYTES)
            # The rest of a line may be the rest of a secret.
            stream.readline()
        return stream.read(MAX_TEXT_BYTES).decode(errors="replace")


# --- secrets

_REDACTED = "[removed]"
# The address of a webhook permits everyone to send messages there.
_SENSITIVE_KEYWORDS = (
    r"password|passwd|passphrase|secret|token|authorization|credential|signature|webhook"
    r"|(?:access|private|account|storage|sas|master|encryption)_?key"
)
_SECRET_PATTERNS = (
    (re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL), _REDACTED),
    # User and password in an address.
    (re.compile(r"(\w://)[^/\s\"'@]+@"), rf"\1{_REDACTED}@"),
    # The path of a webhook is its secret, and a signed address has one after it.
    (re.compile(r"(https?://[^/?\s\"']+)[/?][^\s\"']+"), rf"\1/{_REDACTED}"),
    (re.compile(r"(?i)\b(bearer\s+)[\w.~+/=-]+"), rf"\1{_REDACTED}"),
    # `password=x` and `"secret_key": "x"`. Nothing before the word: a long text would take hours.
    (re.compile(rf"(?i)((?:{_SENSITIVE_KEYWORDS})[\w-]*[\"']?\s*[=:]\s*[\"']?)[^\s\"',;&}}]+"), rf"\1{_REDACTED}"),
    # A sentence that ends with a password, as in the output of `quiesce up`.
    (re.compile(r"(?i)(\bpassword of [^:\n]{1,200}: )\S+"), rf"\1{_REDACTED}"),
    (re.compile(r"\b(?:AKIA|ASIA)[A-Z0-9]{16}\b"), _REDACTED),
)


def collect_known_secrets() -> list[str]:
    """Return the secrets that this process knows: tokens of contexts, and variables with such names."""
    environment_secrets = [
        value for name, value in os.environ.items() if re.search(rf"(?i){_SENSITIVE_KEYWORDS}", name)
    ]
    try:
        tokens = [context.token for context in read_contexts().get_all().values()]
    except QuiesceError:
        tokens = []
    # A shorter text may be part of other words.
    return sorted({secret for secret in (*environment_secrets, *tokens) if len(secret) >= 6}, key=len, reverse=True)


def redact_secrets(text: str, secrets: Sequence[str] = ()) -> str:
    """Return a text without the given secrets, and without everything that looks like a secret."""
    for secret in secrets:
        text = text.replace(secret, _REDACTED)
    for pattern, replacement in _SECRET_PATTERNS:
        text = pattern.sub(replacement, text)
    return text
