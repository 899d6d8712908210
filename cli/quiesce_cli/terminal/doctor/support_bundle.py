"""The `quiesce support-bundle` command: collects diagnostics for a bug report into one archive.

The bundle must never contain records or secrets, so every part passes through `redact_secrets`.
"""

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
from collections import Counter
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
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms, format_rfc3339, format_size
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.policies_pb2 import Policy
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.doctor.command import DoctorReport, config_option, format_findings, run_all_checks
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.target import cluster_option, coordinator_option, find_credentials, get_optional_timeout_s
from quiesce_coordinator.health.state import await_result_or_error
from quiesce_core.base.durable_files import write_user_file

# Longer parts are truncated. Logs keep their end, and all other parts keep their beginning.
MAX_TEXT_BYTES = 4 << 20
MAX_BUNDLE_BYTES = 32 << 20
_JOURNAL_TIMEOUT_S = 20.0
_SYSTEMD_UNITS = ("quiesce-node", "quiesce-coordinator")
_HOST_FILES = ("/etc/os-release", "/proc/loadavg", "/proc/meminfo", "/proc/pressure/io", "/proc/self/mountinfo")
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
    help="Also include the tail of this log file, or of every file in this directory. Can be repeated.",
)
@cluster_option
@coordinator_option
@pass_output
def write_support_bundle(
    output: Output, file: Path, files: Sequence[Path], logs: Sequence[Path], cluster: str, coordinator: str
) -> None:
    """Collect cluster diagnostics for a bug report into the archive FILE.

    $ quiesce support-bundle shop.tar.gz

    The archive contains the output of `quiesce doctor`, version information, and the status of nodes, policies and
    backups. With --config, it also includes the configuration, metrics and recent logs of a daemon on this machine.

    The archive includes names and addresses, but no records, passwords, tokens or keys. Collection takes less than
    two minutes, even if nodes are unreachable.
    """
    if file.exists():
        raise FileUnusable(file=file, detail="it already exists")
    bundle = SupportBundle(collect_known_secrets())
    for name, collect in _iter_part_collectors(run_all_checks(files, cluster, coordinator), logs):
        bundle.add_part(name, collect)
    bundle.write_archive(file)

    size = file.stat().st_size
    lines = [f"Missing: {name}: {reason}" for name, reason in bundle.missing.items()]
    lines.append(f"Wrote {file} ({format_size(size)}). Review its contents before you share it: tar -xzf {file}")
    output.print_result({"file": str(file), "bytes": size, "missing": bundle.missing}, "\n".join(lines))


class SupportBundle:
    """Collects the text files of a support bundle, redacting secrets and enforcing the size limits.

    Args:
        secrets: known secret strings, which are redacted wherever they appear.
    """

    def __init__(self, secrets: Sequence[str] = ()) -> None:
        self.texts: dict[str, str] = {}
        # Maps the name of each missing or truncated part to the reason.
        self.missing: dict[str, str] = {}
        self._secrets = secrets
        self._remaining_bytes = MAX_BUNDLE_BYTES

    def add_part(self, name: str, collect: Callable[[], str]) -> None:
        """Add the output of `collect` as the file `name`. If collection fails, record the reason in `missing`."""
        try:
            # Redact before truncating, because a partial secret would no longer be recognized.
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
                entry.size = len(content)
                entry.mtime = int(time.time())
                entry.mode = 0o600
                archive.addfile(entry, io.BytesIO(content))
        write_user_file(file, stream.getvalue(), secret=True)


async def _fetch_policies_and_jobs(
    coordinator: str,
) -> tuple[Sequence[Policy] | QuiesceError, Sequence[Job] | QuiesceError]:
    timeout_s = get_optional_timeout_s()
    async with AsyncCoordinator(coordinator, **find_credentials(coordinator)) as client:
        policies, jobs = await asyncio.gather(
            await_result_or_error(client.policies.list(), coordinator, timeout_s),
            await_result_or_error(client.backups.list(limit=_MAX_JOBS), coordinator, timeout_s),
        )
    return (
        policies if isinstance(policies, QuiesceError) else to_protos(policies),
        jobs if isinstance(jobs, QuiesceError) else to_protos(jobs),
    )


def _iter_part_collectors(report: DoctorReport, logs: Sequence[Path]) -> Iterator[tuple[str, Callable[[], str]]]:
    """Yield the file name of each part of the support bundle, with a function that returns its contents.

    The most important parts come first, because later parts are truncated once the bundle reaches its size limit.
    If the request for a part failed, its function raises that error instead of returning contents.
    """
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
    name_counts = Counter[str]()
    for log in logs:
        log_files = sorted(filter(Path.is_file, log.iterdir())) if log.is_dir() else [log]
        for log_file in log_files:
            # The logs of several daemons often have the same name, in different directories.
            name_counts[log_file.name] += 1
            count = name_counts[log_file.name]
            folder = "logs" if count == 1 else f"logs-{count}"
            yield f"{folder}/{log_file.name}", partial(_read_log_tail, log_file)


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
    """Describe this machine's operating system, CPUs, load, memory and mounts."""
    parts = [f"{platform.platform()}, {os.cpu_count()} processors"]
    for name in _HOST_FILES:
        path = Path(name)
        parts.append(f"== {name}\n{path.read_text() if path.exists() else 'missing'}")
    return "\n".join(parts)


def _fetch_metrics(address: str) -> str:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=CLIENT_TIMEOUT_S) as response:
        return str(response.read(MAX_TEXT_BYTES).decode())


def _read_systemd_journal(unit: str) -> str:
    """Return the last two days of a systemd unit's log, up to 20,000 lines."""
    command = ["journalctl", "--unit", unit, "--since", "-2d", "--lines", "20000", "--no-pager", "--output", "cat"]
    process = subprocess.run(
        command, capture_output=True, text=True, errors="replace", timeout=_JOURNAL_TIMEOUT_S, check=True
    )
    return process.stdout


def _read_log_tail(log: Path) -> str:
    with log.open("rb") as stream:
        if (size := log.stat().st_size) > MAX_TEXT_BYTES:
            stream.seek(size - MAX_TEXT_BYTES)
            # Skip the partial first line, because it may start in the middle of a secret.
            stream.readline()
        return stream.read(MAX_TEXT_BYTES).decode(errors="replace")


# --- secrets

_REDACTED = "[removed]"
_MIN_SECRET_LENGTH = 6
# A webhook URL is a secret too, because anyone who knows it can post messages.
_SENSITIVE_KEYWORDS = (
    r"password|passwd|passphrase|secret|token|authorization|credential|signature|webhook"
    r"|(?:access|private|account|storage|sas|master|encryption)_?key"
)
_SECRET_PATTERNS = (
    (re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL), _REDACTED),
    # User name and password in a URL.
    (re.compile(r"(\w://)[^/\s\"'@]+@"), rf"\1{_REDACTED}@"),
    # The path and query of a URL. Webhooks carry their secret in the path, and signed URLs in the query.
    (re.compile(r"(https?://[^/?\s\"']+)[/?][^\s\"']+"), rf"\1/{_REDACTED}"),
    (re.compile(r"(?i)\b(bearer\s+)[\w.~+/=-]+"), rf"\1{_REDACTED}"),
    # `password=x` and `"secret_key": "x"`. The pattern starts at the keyword, because also matching a prefix would
    # take hours on long input.
    (re.compile(rf"(?i)((?:{_SENSITIVE_KEYWORDS})[\w-]*[\"']?\s*[=:]\s*[\"']?)[^\s\"',;&}}]+"), rf"\1{_REDACTED}"),
    # A sentence that ends with a password, as in the output of `quiesce up`.
    (re.compile(r"(?i)(\bpassword (?:of|for) [^:\n]{1,200}: )\S+"), rf"\1{_REDACTED}"),
    # AWS access key ids.
    (re.compile(r"\b(?:AKIA|ASIA)[A-Z0-9]{16}\b"), _REDACTED),
)


def collect_known_secrets() -> list[str]:
    """Return the context tokens and the values of environment variables with sensitive names, longest first."""
    environment_secrets = [
        value for name, value in os.environ.items() if re.search(rf"(?i){_SENSITIVE_KEYWORDS}", name)
    ]
    try:
        tokens = [context.token for context in read_contexts().get_all().values()]
    except QuiesceError:
        tokens = []
    # Shorter strings could also match parts of ordinary words.
    secrets = {secret for secret in (*environment_secrets, *tokens) if len(secret) >= _MIN_SECRET_LENGTH}
    return sorted(secrets, key=len, reverse=True)


def redact_secrets(text: str, secrets: Sequence[str] = ()) -> str:
    """Replace the given secrets, and anything else that looks like a secret, with a placeholder."""
    for secret in secrets:
        text = text.replace(secret, _REDACTED)
    for pattern, replacement in _SECRET_PATTERNS:
        text = pattern.sub(replacement, text)
    return text
