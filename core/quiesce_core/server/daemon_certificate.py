"""The certificate of this process, and the credentials with which daemons and commands call other daemons.

A daemon has a directory with a certificate, and signs its own tokens. A command on its machine may use it too. The
environment names the directory, because child processes, such as those of imports and restore drills, need it too.

Changed files are used without a restart. While files do not belong together, because only some of them are copied yet,
the ones from before are used.
"""

from __future__ import annotations

import functools
import os
import ssl
import time
from pathlib import Path

from quiesce.errors import FileUnusable
from quiesce.rpc import tls
from quiesce.rpc.credentials import INSECURE_VARIABLE, Credentials, find_default_credentials, is_insecure_by_default

# The files in the directory of a daemon, with the names that cert-manager for Kubernetes uses.
AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
CERTIFICATES_VARIABLE = "QUIESCE_CERTIFICATES"
# The user for whom a child process of a coordinator works.
ON_BEHALF_OF_VARIABLE = "QUIESCE_ON_BEHALF_OF"
_TOKEN_REFRESH_S = 300.0


class DaemonCertificate:
    """The directory with the certificate of a daemon, its key, and the authorities that it trusts.

    Raises:
        FileUnusable: a file cannot be read, contains no certificate, or does not fit the others.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authorities = tls.TrustedAuthorities(directory / AUTHORITY)
        # The signed token. In seconds of the monotonic clock: when to look whether the certificate has changed.
        # In Unix seconds: until when to use the token. Then the time of its certificate.
        self._cached_token: tuple[str, float, float, int] = "", 0.0, 0.0, 0
        # By protocol, from the latest files that fit.
        self._contexts: dict[int, ssl.SSLContext] = {}
        self.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)

    @property
    def credentials(self) -> Credentials:
        """The credentials of a client that has all rights."""
        return Credentials(ca=self.authorities.path, token=self.get_signed_token, insecure=False)

    def get_signed_token(self) -> str:
        """Return a token that is valid for some minutes. Raises FileUnusable."""
        token, next_check_s, refresh_at_s, signed_mtime_ns = self._cached_token
        now_s = time.monotonic()
        if now_s < next_check_s:
            return token
        certificate = self.directory / CERTIFICATE
        try:
            mtime_ns = certificate.stat().st_mtime_ns
            # By the wall clock, because the token has that time, and becomes invalid if the clock jumps.
            if not 0 <= refresh_at_s - time.time() <= _TOKEN_REFRESH_S or mtime_ns != signed_mtime_ns:
                # Imported here, because it takes 100 ms, and most commands have no certificate.
                from quiesce_core.server.signed_tokens import sign_token

                user = os.environ.get(ON_BEHALF_OF_VARIABLE, "")
                token = sign_token(certificate, self.directory / KEY, on_behalf_of=user)
                refresh_at_s = time.time() + _TOKEN_REFRESH_S
                signed_mtime_ns = mtime_ns
        except (FileUnusable, OSError) as error:
            if not token:
                raise
            # It is valid for some more minutes.
            tls.warn_reload_failed(error)
        self._cached_token = token, now_s + tls.RELOAD_INTERVAL_S, refresh_at_s, signed_mtime_ns
        return token

    def load_ssl_context(self, protocol: int) -> ssl.SSLContext:
        """Return a context for connections whose two ends prove their identity. It has the present files."""
        try:
            self._contexts[protocol] = self._create_ssl_context(protocol)
        except FileUnusable as error:
            if protocol not in self._contexts:
                raise
            tls.warn_reload_failed(error)
        return self._contexts[protocol]

    def _create_ssl_context(self, protocol: int) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        self.authorities.add_to_context(context, tls.read_file(self.authorities.path))
        certificate = self.directory / CERTIFICATE
        key = self.directory / KEY
        try:
            context.load_cert_chain(certificate, key)
        except (OSError, ssl.SSLError) as error:
            detail = f"it is missing, or does not belong to {key}: {error}"
            raise FileUnusable(file=certificate, detail=detail) from None
        return context


_load_certificate = functools.cache(DaemonCertificate)


def get_process_certificate() -> DaemonCertificate | None:
    """Return the certificate of this process, or None. Raises FileUnusable."""
    directory = os.environ.get(CERTIFICATES_VARIABLE)
    return _load_certificate(Path(directory)) if directory else None


def use_certificates(directory: Path) -> None:
    """Use the certificate in a directory for this process and its children. Raises FileUnusable."""
    _load_certificate(directory)
    os.environ[CERTIFICATES_VARIABLE] = str(directory)


def allow_plain_text() -> None:
    """Let this process and its children call other machines without TLS, if they have no certificate."""
    os.environ[INSECURE_VARIABLE] = "true"


def get_daemon_credentials() -> Credentials:
    """Return the credentials with which this daemon calls others, never those of a user. Raises FileUnusable."""
    certificate = get_process_certificate()
    return certificate.credentials if certificate else Credentials(ca="", token="", insecure=is_insecure_by_default())


def find_command_credentials(addresses: str, context_name: str = "") -> Credentials:
    """Return the credentials of a command: the certificate of a daemon, or else those of `find_default_credentials`."""
    certificate = get_process_certificate()
    return certificate.credentials if certificate else find_default_credentials(addresses, context_name)
