"""quiesce certs: a private certificate authority for the daemons of a cluster."""

import shlex
from datetime import UTC, datetime
from pathlib import Path

import click

from quiesce.errors import FileUnusable
from quiesce.text import format_amount
from quiesce_cli.terminal.options import DIRECTORY, add_yes_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_core.server.certificates import (
    CertificateInfo,
    add_authority,
    adopt_authority,
    create_authority,
    format_rotate_command,
    is_standby_authority,
    issue_certificate,
    read_certificate_info,
    read_daemon_expiry,
    remove_old_authority,
)
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE

_SEPARATE_AUTHORITY_WARNING = (
    "This directory was created for a standby, which must share its primary's certificate authority. With an authority "
    "of its own, applications would reject it after a failover. Unless it has been promoted, rotate the authority at "
    "the primary site, and use --from-kit here."
)
_authority_directory_option = click.option(
    "--directory", type=DIRECTORY, default="certs", show_default=True, help="Directory of the certificate authority."
)


@click.group(name="certs")
def certs_group() -> None:
    """Manage a cluster's TLS certificates with a private certificate authority (CA).

    $ quiesce certs init

    Use these commands if you do not already have a CA.
    """


@certs_group.command("init")
@_authority_directory_option
@pass_output
def init_authority(output: Output, directory: Path) -> None:
    """Create a certificate authority.

    $ quiesce certs init --directory certs

    Anyone who has the private key, ca.key, can join the cluster. Do not store it on the cluster's hosts.
    """
    path = create_authority(directory)
    output.print_result({"authority": str(path)}, f"Certificate authority {path} created. Keep its key secret.")


@certs_group.command(name="issue")
@click.argument("names", nargs=-1, required=True, metavar="NAME…")
@_authority_directory_option
@click.option(
    "--days", type=click.IntRange(min=1), default=365, show_default=True, help="Days until the certificate expires."
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="DNS name or IP address that clients use to reach the daemon. Can be repeated.",
)
@pass_output
def issue_daemon_certificates(
    output: Output, names: tuple[str, ...], directory: Path, days: int, hosts: tuple[str, ...]
) -> None:
    """Issue or renew certificates for nodes and coordinators.

    $ quiesce certs issue node-1 --host db1.example.com --host 10.0.0.1

    The command writes one directory per NAME. Copy it to the daemon's host, and point the daemon's `certificates`
    setting to it. A running daemon picks up a renewed certificate for new connections.

    Tools such as grpcurl only accept a certificate that lists the host they connect to. Every certificate is valid for
    localhost, and a renewed certificate keeps its existing hosts. To remove a host from a certificate, delete the
    daemon's certificate directory before you issue the certificate.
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
            "Warning: the certificate authority expires on that date, and no certificate can outlast it. "
            f"Replace the authority with `{format_rotate_command(directory)}`"
        )


def _format_hosts(certificate: CertificateInfo) -> str:
    return f", for {', '.join(certificate.hosts)}" if certificate.hosts else ""


@certs_group.command("rotate")
@_authority_directory_option
@click.option(
    "--finish", is_flag=True, help="Remove the old certificate authority. Use this after reissuing all certificates."
)
@click.option(
    "--from-kit",
    "kit_path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="On a standby, import the primary's new certificate authority from this recovery kit.",
)
@add_yes_option
@pass_output
def rotate_authority(output: Output, directory: Path, finish: bool, kit_path: Path | None) -> None:
    """Replace the certificate authority (CA) without downtime.

    $ quiesce certs rotate

    The command adds a new CA to ca.crt, next to the old one. The new CA signs all certificates from then on.

    To complete the rotation, first copy ca.crt to all daemons and clients. Then reissue and install the certificate of
    every daemon. Finally, run this command with --finish, and distribute ca.crt again.

    A standby must use the same CA as its primary. See docs/guide/security.md.
    """
    if finish and kit_path:
        raise click.UsageError("--finish and --from-kit cannot be used together.")

    if finish:
        path = remove_old_authority(directory)
    elif kit_path:
        path = _adopt_kit_authority(directory, kit_path)
    else:
        if is_standby_authority(directory):
            # Only the operator knows whether the standby has been promoted, because this command contacts no cluster.
            output.confirm_change(lambda: _SEPARATE_AUTHORITY_WARNING)
        path = add_authority(directory)
    text = "contains only the new authority" if finish else "contains the old authority and a new one"
    output.print_result({"authority": str(path)}, f"{path} {text}. Copy it to all daemons and clients.")
    if kit_path:
        # The reminders below are for the primary site. This is the standby, and the kit already contains the new CA.
        return
    output.print_message(
        f"Now update the recovery kit, using --certs {shlex.quote(str(directory))}. "
        "See `quiesce repository kit write --help`."
    )
    if not finish:
        output.print_message("If you run a standby, install this authority at both sites. See docs/guide/security.md")


def _adopt_kit_authority(directory: Path, kit_path: Path) -> Path:
    # Imported here because the other `certs` commands do not need the repository code.
    from quiesce_core.repository.keys.key_files import read_kit

    authority = read_kit(kit_path).authority
    if authority is None:
        raise FileUnusable(file=kit_path, detail="it contains no certificate authority. Rewrite the kit with --certs")
    if not authority.key:
        detail = f"its certificate authority is external. Copy the primary's {AUTHORITY} to the standby instead"
        raise FileUnusable(file=kit_path, detail=detail)
    return adopt_authority(directory, authority.certificates.encode(), authority.key.encode())


@certs_group.command("show")
@click.argument("path", type=click.Path(path_type=Path))
@pass_output
def show_certificate(output: Output, path: Path) -> None:
    """Show the name, issuer, hosts and expiry date of a certificate.

    $ quiesce certs show certs/node-1

    PATH is a certificate file, or a daemon's certificate directory.
    """
    certificate = read_certificate_info(path / CERTIFICATE if path.is_dir() else path)
    expires_at = certificate.expires
    remark = ""
    # A daemon's directory also contains the CA certificate. The daemon's certificate is only valid while the CA is.
    if (path / AUTHORITY).is_file():
        expiry = read_daemon_expiry(path)
        if expiry.authority_ends_first:
            expires_at = datetime.fromtimestamp(expiry.chain_expires_ms / 1000, UTC)
            remark = ". This is the expiry date of its certificate authority"

    remaining_days = (expires_at - datetime.now(UTC)).days
    if remaining_days >= 0:
        validity = f"valid until {expires_at:%Y-%m-%d}, {format_amount(remaining_days, 'days')}"
    else:
        validity = f"expired {expires_at:%Y-%m-%d}"
    output.print_result(
        {
            "name": certificate.name,
            "dns_names": list(certificate.dns_names),
            "ip_addresses": list(certificate.ip_addresses),
            "issuer": certificate.issuer,
            "expires_ms": int(expires_at.timestamp() * 1000),
        },
        f"{certificate.name}, issued by {certificate.issuer}{_format_hosts(certificate)}: {validity}{remark}",
    )
