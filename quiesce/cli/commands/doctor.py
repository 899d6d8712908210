"""quiesce doctor: finds frequent mistakes in a cluster and on its hosts, and says what to do."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

import click

from quiesce.addresses import client_address
from quiesce.cli.doctor import Diagnosis, DoctorCheck, Severity, run_checks
from quiesce.cli.doctor.cluster import (
    CLUSTER_CHECKS,
    ClusterView,
    ask_cluster,
    check_coordinator,
    check_policies,
    check_repositories,
)
from quiesce.cli.doctor.host import HOST_CHECKS, HostedDaemon, read_daemon
from quiesce.cli.options import DaemonCommand, cluster_option, coordinator_option
from quiesce.cli.output import Output, pass_output
from quiesce.errors import ExitCode, FileUnusable, InvalidConfiguration, Unavailable
from quiesce.rpc.tls import use_certificates

config_option = click.option(
    "--config",
    "files",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Also examine this machine, for the daemon with this configuration. Can be repeated.",
)


class Examination(NamedTuple):
    """The findings, and the answers and configurations that were examined."""

    findings: Sequence[Diagnosis]
    daemons: Sequence[HostedDaemon]
    view: ClusterView


@click.command(name="doctor")
@config_option
@cluster_option
@coordinator_option
@pass_output
@click.pass_context
def command(ctx: click.Context, output: Output, files: Sequence[Path], cluster: str, coordinator: str) -> int:
    """Find frequent mistakes in a cluster and on its machines, and say what to do. It changes nothing.

    $ quiesce doctor

    On the machine of a daemon, --config also examines ports, clock, limits, disk, certificate and permissions, also
    before the first start. Run it as root or as the user of the daemon. The exit code is 0 without errors, and 9 if
    there are some.
    """
    findings = examine(ctx, files, cluster, coordinator).findings
    counts = {severity: sum(one.severity is severity for one in findings) for severity in Severity}
    errors, warnings = counts[Severity.ERROR], counts[Severity.WARNING]
    facts = {"errors": errors, "warnings": warnings, "checks": [asdict(one) for one in findings]}
    output.result(facts, findings_text(findings))
    return ExitCode.ATTENTION if errors else ExitCode.SUCCESS


def findings_text(findings: Iterable[Diagnosis]) -> str:
    """Return one line for each finding, and the remedy below each problem."""
    lines = []
    for one in findings:
        lines.append(f"{one.severity:<8} {one.check:<17} {one.text.rstrip('.')}.")
        if one.remedy:
            lines.append(f"{'':26} -> {one.remedy}")
    return "\n".join(lines)


def examine(ctx: click.Context, files: Sequence[Path], cluster: str, coordinator: str) -> Examination:
    """Run all checks. With configuration files, the daemons' own certificates and addresses are used."""
    daemons, findings = [], []
    for file in files:
        try:
            daemons.append(read_daemon(file, _daemon_commands(ctx)))
        except InvalidConfiguration as error:
            problem, remedy = error.fields["detail"], "Correct the file: docs/guide/node.md"
            findings.append(Diagnosis("configuration", Severity.ERROR, problem, remedy))
    if files and not findings:
        findings.append(Diagnosis("configuration", Severity.OK, f"{', '.join(map(str, files))}: no mistake found"))
    if daemons:
        with contextlib.suppress(FileUnusable):
            # A check reports unusable certificates.
            for directory in {one.certificates for one in daemons if one.certificates is not None}:
                use_certificates(directory)
        findings += run_checks(HOST_CHECKS, daemons)
        own = [client_address(one.listen) for one in daemons if one.node_id]
        cluster = ",".join(dict.fromkeys([*own, *(client_address(node) for one in daemons for node in one.nodes)]))
        coordinator = next((one.listen for one in daemons if not one.node_id), coordinator)
    view = asyncio.run(ask_cluster(cluster, coordinator))
    checks: Sequence[DoctorCheck] = CLUSTER_CHECKS if view.error is None else CLUSTER_CHECKS[:1]
    if view.error is not None and daemons and not any(one.has_started() for one in daemons):
        checks, remedy = (), "Before the first start, this is normal: start the nodes."
        findings.append(Diagnosis("members", Severity.WARNING, "No node of the cluster answers", remedy))
    elif isinstance(view.policies, Unavailable) and daemons and all(one.node_id for one in daemons):
        # The configuration of a node does not say where the coordinators are.
        checks = tuple(one for one in checks if one.find not in (check_coordinator, check_policies, check_repositories))
        remedy = "If it runs on another machine, give its address with --coordinator."
        findings.append(Diagnosis("coordinator", Severity.WARNING, f"No coordinator answers at {coordinator}", remedy))
    findings += run_checks(checks, view)
    return Examination(findings, daemons, view)


def _daemon_commands(ctx: click.Context) -> dict[str, DaemonCommand]:
    """Return the commands that run the daemons. They are plug-ins, which this package does not import."""
    root = ctx.find_root().command
    assert isinstance(root, click.Group)  # noqa: S101 - for type checkers
    found = {name: root.get_command(ctx, name) for name in ("node", "coordinator")}
    return {name: one for name, one in found.items() if isinstance(one, DaemonCommand)}
