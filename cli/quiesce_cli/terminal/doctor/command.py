"""quiesce doctor: finds frequent mistakes in a cluster and on its hosts, and says what to do."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from quiesce.addresses import to_client_address
from quiesce.errors import ExitCode, FileUnusable, InvalidConfiguration
from quiesce_cli.terminal.doctor import Diagnosis, run_checks
from quiesce_cli.terminal.doctor.cluster import diagnose_cluster, diagnose_own_machine
from quiesce_cli.terminal.doctor.host import HOST_CHECKS, HostedDaemon, read_daemon_config
from quiesce_cli.terminal.doctor.status import read_health
from quiesce_cli.terminal.options import cluster_option, coordinator_option, find_credentials
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_coordinator.health.conditions import ConditionKind, Severity
from quiesce_coordinator.health.state import HealthState
from quiesce_core.server.daemon_certificate import allow_plain_text, use_certificates

config_option = click.option(
    "--config",
    "files",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Also examine this machine, for the daemon with this configuration. Can be repeated.",
)


class DoctorReport(NamedTuple):
    """The findings, and the answers and configurations that were examined."""

    findings: Sequence[Diagnosis]
    daemons: Sequence[HostedDaemon]
    # The addresses that were asked, and the answers of the nodes.
    coordinator: str
    state: HealthState


@click.command(name="doctor")
@config_option
@cluster_option
@coordinator_option
@pass_output
def run_doctor(output: Output, files: Sequence[Path], cluster: str, coordinator: str) -> int:
    """Find frequent mistakes in a cluster and on its machines, and say what to do. It changes nothing.

    $ quiesce doctor

    It shows the conditions of `quiesce status`, and what it has checked.

    On the machine of a daemon, --config also examines ports, clock, limits, disk, certificate and permissions, also
    before the first start. Run it as root or as the user of the daemon. The exit code is 0 without errors, and 9 if
    there are some.
    """
    findings = run_all_checks(files, cluster, coordinator).findings
    counts = {severity: sum(finding.severity is severity for finding in findings) for severity in Severity}
    errors = counts[Severity.ERROR]
    warnings = counts[Severity.WARNING]
    json_form = {"errors": errors, "warnings": warnings, "checks": findings}
    output.print_result(json_form, format_findings(findings))
    return ExitCode.ATTENTION if errors else ExitCode.SUCCESS


def format_findings(findings: Iterable[Diagnosis]) -> str:
    """Return one line for each finding, and the remedy below each problem."""
    lines = []
    for finding in findings:
        lines.append(f"{finding.severity:<8} {finding.check:<17} {finding.text.rstrip('.')}.")
        if finding.remedy:
            lines.append(f"{'':26} -> {finding.remedy}")
    return "\n".join(lines)


def run_all_checks(config_files: Sequence[Path], cluster: str, coordinator: str) -> DoctorReport:
    """Run all checks. With configuration files, the daemons' own certificates and addresses are used."""
    daemons = []
    findings = []
    for file in config_files:
        try:
            daemons.append(read_daemon_config(file))
        except InvalidConfiguration as error:
            problem = error.fields["detail"]
            remedy = "Correct the file: docs/reference/settings.md"
            findings.append(Diagnosis("configuration", Severity.ERROR, problem, remedy))
    if config_files and not findings:
        findings.append(
            Diagnosis("configuration", Severity.OK, f"{', '.join(map(str, config_files))}: no mistake found")
        )
    if daemons:
        with contextlib.suppress(FileUnusable):
            # A check reports unusable certificates.
            for directory in {daemon.certificates for daemon in daemons if daemon.certificates is not None}:
                use_certificates(directory)
        if any(daemon.insecure for daemon in daemons):
            allow_plain_text()
        findings += run_checks(HOST_CHECKS, daemons)
        local_addresses = [to_client_address(daemon.listen) for daemon in daemons if daemon.node_id]
        cluster = ",".join(
            dict.fromkeys(
                [*local_addresses, *(to_client_address(node) for daemon in daemons for node in daemon.peer_addresses)]
            )
        )
        coordinator = next((daemon.listen for daemon in daemons if not daemon.node_id), coordinator)
    report, state = asyncio.run(read_health(cluster, coordinator))
    if state.cluster_error is not None and daemons and not any(daemon.has_started() for daemon in daemons):
        remedy = "Before the first start, this is normal: start the nodes."
        findings.append(Diagnosis("members", Severity.WARNING, "No node of the cluster answers", remedy))
        return DoctorReport(findings, daemons, coordinator, state)
    for finding in (*diagnose_cluster(report), *diagnose_own_machine(report, state, find_credentials(cluster))):
        # The configuration of a node does not say where the coordinators are.
        may_run_elsewhere = daemons and all(daemon.node_id for daemon in daemons) and not report.coordinators
        if finding.kind == ConditionKind.NO_COORDINATOR and may_run_elsewhere:
            text = f"No coordinator answers at {coordinator}, so the backups are not checked"
            remedy = "If it runs on another machine, give its address with --coordinator."
            findings.append(Diagnosis(finding.check, Severity.WARNING, text, remedy))
        else:
            findings.append(finding)
    return DoctorReport(findings, daemons, coordinator, state)
