"""quiesce certs: a private certificate authority for the daemons of a cluster."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime
from pathlib import Path

import click

from quiesce.errors import FileUnusable
from quiesce.text import format_amount
from quiesce_cli.terminal.options import DIRECTORY
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_core.server.certificates import (
    CertificateInfo,
    add_authority,
    adopt_authority,
    create_authority,
    format_rotate_command,
    issue_certificate,
    read_certificate_info,
    read_daemon_expiry,
    remove_old_authority,
)
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE

_authority_directory_option = click.option(
    "--directory", type=DIRECTORY, default="certs", show_default=True, help="Directory of the certificate authority."
)


@click.group(name="certs")
def certs_group() -> None:
    """Create the certificates of a cluster, if you have no certificate authority.

    $ quiesce certs init
    """


@certs_group.command("init")
@_authority_directory_option
@pass_output
def init_authority(output: Output, directory: Path) -> None:
    """Create a certificate authority.

    $ quiesce certs init --directory certs

    Anyone who has its key, ca.key, can join the cluster. Keep it away from the machines of the cluster.
    """
    path = create_authority(directory)
    output.print_result({"authority": str(path)}, f"Certificate authority {path} created. Keep its key secret.")


@certs_group.command(name="issue")
@click.argument("names", nargs=-1, required=True, metavar="NAME…")
@_authority_directory_option
@click.option("--days", type=click.IntRange(min=1), default=365, show_default=True, help="Time until it expires.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="DNS name or IP address under which clients reach the daemon. Can be repeated.",
)
@pass_output
def issue_daemon_certificates(
    output: Output, names: tuple[str, ...], directory: Path, days: int, hosts: tuple[str, ...]
) -> None:
    """Issue certificates for nodes and coordinators, or renew them.

    $ quiesce certs issue node-1 --host db1.example.com --host 10.0.0.1

    Copy each directory to its machine, and set `certificates` in the configuration of the daemon to its path. A running
    daemon uses a renewed certificate for new connections.

    Tools such as grpcurl accept a certificate only if it lists the host to which they connect. Every certificate is
    valid for localhost, and a renewed one keeps its hosts. To drop a host, delete the daemon's directory first.
    """
    for name in names:
        certificate = issue_certificate(directory, name, directory / name, days=days, hosts=hosts)
        output.print_item(
            "certificate",
            {
                "name": name,
                "directory": str(directory / name),
                "hosts": list(certificate.hosts),
                "expires_ms": int(certificate.expires.timestamp() * 1000),
            },
            f"{directory / name}: valid until {certificate.expires:%Y-%m-%d}{_format_hosts(certificate)}",
        )
    if read_daemon_expiry(directory / names[0]).authority_ends_first:
        output.print_message(
            "Warning: the authority ends on that day, so no certificate can last longer. Replace it: "
            f"`{format_rotate_command(directory)}`"
        )


def _format_hosts(certificate: CertificateInfo) -> str:
    return f", for {', '.join(certificate.hosts)}" if certificate.hosts else ""


@certs_group.command("rotate")
@_authority_directory_option
@click.option("--finish", is_flag=True, help="Remove the old authority, after all certificates are replaced.")
@click.option(
    "--from-kit",
    "kit_path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="On a standby: take the new authority from this kit.",
)
@pass_output
def rotate_authority(output: Output, directory: Path, finish: bool, kit_path: Path | None) -> None:
    """Replace the certificate authority while the cluster serves.

    $ quiesce certs rotate

    From now on, ca.crt contains the old authority and a new one, which issues all certificates. Copy ca.crt to all
    daemons and clients. Then issue the certificates of all daemons again, and copy them. At the end, run this command
    with --finish, and copy ca.crt again.

    A standby needs the same authority as its primary: see docs/guide/standby-certificates.md.
    """
    if finish and kit_path:
        raise click.UsageError("--finish and --from-kit exclude each other.")
    if finish:
        path = remove_old_authority(directory)
    elif kit_path:
        path = _adopt_kit_authority(directory, kit_path)
    else:
        path = add_authority(directory)
    text = "contains only the new authority" if finish else "contains the old authority and a new one"
    output.print_result({"authority": str(path)}, f"{path} {text}. Copy it to all daemons and clients.")
    if kit_path:
        return
    output.print_message(
        f"Write the recovery kit again, with --certs {shlex.quote(str(directory))}: "
        "see `quiesce repository kit write --help`"
    )
    if not finish:
        output.print_message(
            "If there is a standby, both sites need this authority: docs/guide/standby-certificates.md"
        )


def _adopt_kit_authority(directory: Path, kit_path: Path) -> Path:
    # Imported here, because the other commands do not need the code of repositories.
    from quiesce_core.repository.keys.key_files import read_kit

    authority = read_kit(kit_path).authority
    if authority is None:
        raise FileUnusable(file=kit_path, detail="it has no certificate authority. Write it again, with --certs")
    return adopt_authority(directory, authority.certificates.encode(), authority.key.encode())


@certs_group.command("show")
@click.argument("path", type=click.Path(path_type=Path))
@pass_output
def show_certificate(output: Output, path: Path) -> None:
    """Show a certificate: a file, or the directory of a daemon.

    $ quiesce certs show certs/node-1
    """
    certificate = read_certificate_info(path / CERTIFICATE if path.is_dir() else path)
    end = certificate.expires
    remark = ""
    if (path / AUTHORITY).is_file() and (expiry := read_daemon_expiry(path)).authority_ends_first:
        end = datetime.fromtimestamp(expiry.chain_expires_ms / 1000, UTC)
        remark = ". This is the end of its authority"
    remaining_days = (end - datetime.now(UTC)).days
    expires = f"{end:%Y-%m-%d}"
    output.print_result(
        {
            "name": certificate.name,
            "dns_names": list(certificate.dns_names),
            "ip_addresses": list(certificate.ip_addresses),
            "issuer": certificate.issuer,
            "expires_ms": int(end.timestamp() * 1000),
        },
        f"{certificate.name}, issued by {certificate.issuer}{_format_hosts(certificate)}: "
        + (
            f"valid until {expires}, {format_amount(remaining_days, 'days')}"
            if remaining_days >= 0
            else f"expired {expires}"
        )
        + remark,
    )
