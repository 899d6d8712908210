"""The `quiesce doctor` command: checks a cluster and its hosts for common problems, and suggests remedies."""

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
from quiesce_cli.terminal.doctor.host import HOST_CHECKS, HostedDaemon, read_daemon_config, to_local_address
from quiesce_cli.terminal.doctor.status import read_health
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.target import cluster_option, coordinator_option
from quiesce_coordinator.health.conditions import ConditionKind, Severity
from quiesce_coordinator.health.state import HealthState
from quiesce_core.server.daemon_certificate import allow_plain_text, use_certificates

config_option = click.option(
    "--config",
    "files",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Also check that this machine is set up correctly for the node or coordinator configured in FILE. Can be "
    "repeated.",
)


class DoctorReport(NamedTuple):
    """The findings, together with the daemon configurations and node statuses that they are based on."""

    findings: Sequence[Diagnosis]
    daemons: Sequence[HostedDaemon]
    # The coordinator addresses that were queried.
    coordinator: str
    state: HealthState


@click.command(name="doctor")
@config_option
@cluster_option
@coordinator_option
@pass_output
def run_doctor(output: Output, files: Sequence[Path], cluster: str, coordinator: str) -> int:
    """Check a cluster and its hosts for common problems, and suggest fixes.

    $ quiesce doctor

    Shows the same problems as `quiesce status`, plus the checks that passed. Nothing is modified.

    On a machine that hosts a daemon, add --config to also check its ports, clock, resource limits, disk, certificate
    and file permissions. This works even before the daemon's first start. Run it as root or as the daemon's user.

    Exits with 9 if any check reports an error, and with 0 otherwise.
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
    """Check the daemon configuration files, then this machine, then the running cluster.

    This machine is checked only if a valid configuration file is given. In that case, the cluster is contacted with
    the daemons' own certificates, and addresses from the files override `cluster` and `coordinator`.

    Two expected failures are downgraded to warnings: an unreachable cluster before this machine's daemons have ever
    started, and an unreachable coordinator if this machine runs only nodes.
    """
    daemons, findings = _read_daemon_configs(config_files)
    if daemons:
        _use_daemon_credentials(daemons)
        findings += run_checks(HOST_CHECKS, daemons)
        local_addresses = [to_local_address(to_client_address(daemon.listen)) for daemon in daemons if daemon.node_id]
        peer_addresses = [to_client_address(peer) for daemon in daemons for peer in daemon.peer_addresses]
        cluster = ",".join(dict.fromkeys(local_addresses + peer_addresses))
        # A daemon without a node id is a coordinator.
        coordinator = next((to_local_address(daemon.listen) for daemon in daemons if not daemon.node_id), coordinator)

    # `report` lists the cluster's problems. `state` contains the node statuses as fetched from this machine.
    # A machine that runs daemons needs its own route to every node, which a relayed status would not prove.
    report, state = asyncio.run(read_health(cluster, coordinator, may_relay=not daemons))
    if state.cluster_error is not None and daemons and not any(daemon.has_started() for daemon in daemons):
        remedy = "This is normal before the first start. Start the nodes."
        findings.append(Diagnosis("members", Severity.WARNING, "No cluster node is reachable", remedy))
        return DoctorReport(findings, daemons, coordinator, state)

    # Node configurations contain no coordinator addresses. If only nodes run here, the coordinator may simply be at
    # another address, so failing to reach it is only a warning.
    hosts_only_nodes = bool(daemons) and all(daemon.node_id for daemon in daemons)
    for finding in (*diagnose_cluster(report), *diagnose_own_machine(report, state)):
        if finding.kind == ConditionKind.NO_COORDINATOR and hosts_only_nodes and not report.coordinators:
            text = f"No coordinator is reachable at {coordinator}, so backups were not checked"
            remedy = "If the coordinator runs on another machine, specify its address with --coordinator."
            findings.append(Diagnosis(finding.check, Severity.WARNING, text, remedy))
        else:
            findings.append(finding)
    return DoctorReport(findings, daemons, coordinator, state)


def _read_daemon_configs(config_files: Sequence[Path]) -> tuple[list[HostedDaemon], list[Diagnosis]]:
    """Return the daemons with valid configuration files, and the findings: an error per invalid file, or an OK line."""
    daemons = []
    findings = []
    for file in config_files:
        try:
            daemons.append(read_daemon_config(file))
        except InvalidConfiguration as error:
            problem = error.fields["detail"]
            remedy = "Fix the configuration file. See docs/reference/settings.md"
            findings.append(Diagnosis("configuration", Severity.ERROR, problem, remedy))
    if config_files and not findings:
        file_names = ", ".join(map(str, config_files))
        findings.append(Diagnosis("configuration", Severity.OK, f"{file_names}: no problems found"))
    return daemons, findings


def _use_daemon_credentials(daemons: Sequence[HostedDaemon]) -> None:
    """Make this process connect with the daemons' certificates and `insecure` setting."""
    # Unusable certificates are reported later, by a host check.
    with contextlib.suppress(FileUnusable):
        for directory in {daemon.certificates for daemon in daemons if daemon.certificates is not None}:
            use_certificates(directory)
    if any(daemon.insecure for daemon in daemons):
        allow_plain_text()
