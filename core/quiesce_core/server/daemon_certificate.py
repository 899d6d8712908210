"""Loads this process's certificate, and provides the credentials that daemons and commands use to call daemons.

Each daemon has a certificate directory, and signs its own tokens with the key in it. Commands on the same machine may
use the directory too. Its path is kept in an environment variable, so that the child processes for imports and restore
drills inherit it.

Changed files are reloaded without a restart. If the files do not match, for example because only some have been copied
so far, the previous versions stay in use.
"""

from __future__ import annotations

import os
import ssl
import time
from pathlib import Path
from typing import NamedTuple

from quiesce.caching import cache_once
from quiesce.errors import FileUnusable
from quiesce.rpc import tls
from quiesce.rpc.credentials import (
    INSECURE_VARIABLE,
    Credentials,
    find_default_credentials,
    is_insecure_by_default,
    should_verify_host,
)

# The files in a daemon's certificate directory, named as in Kubernetes' cert-manager.
AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
CERTIFICATES_VARIABLE = "QUIESCE_CERTIFICATES"
# The user on whose behalf a coordinator's child process acts.
ON_BEHALF_OF_VARIABLE = "QUIESCE_ON_BEHALF_OF"
_TOKEN_REFRESH_S = 300.0


class _CachedToken(NamedTuple):
    token: str = ""
    # When to next check the certificate for changes, on the monotonic clock.
    next_check_s: float = 0.0
    # When to sign a new token, in Unix seconds.
    refresh_at_s: float = 0.0
    # The certificate's modification time when the token was signed.
    signed_mtime_ns: int = 0


class DaemonCertificate:
    """A daemon's certificate, private key and trusted authorities, loaded from a directory.

    Raises:
        FileUnusable: a file is unreadable, contains no certificate, or does not match the other files.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authorities = tls.TrustedAuthorities(directory / AUTHORITY)
        self._cached_token = _CachedToken()
        # The last context that loaded successfully, keyed by SSL protocol.
        self._contexts: dict[int, ssl.SSLContext] = {}
        self.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)

    @property
    def credentials(self) -> Credentials:
        """Client credentials that grant full access."""
        return Credentials(ca=self.authorities.path, token=self.get_signed_token, insecure=False, verify_host=False)

    def get_signed_token(self) -> str:
        """Return a short-lived token signed with this certificate's key.

        The token is cached, and renewed every few minutes or when the certificate file changes. If renewal fails, the
        previous token is returned. Without a previous token, the error (FileUnusable or OSError) is raised.
        """
        token, next_check_s, refresh_at_s, signed_mtime_ns = self._cached_token
        now_s = time.monotonic()
        if now_s < next_check_s:
            return token

        certificate = self.directory / CERTIFICATE
        try:
            mtime_ns = certificate.stat().st_mtime_ns
            # Token expiry uses the wall clock, so also renew the token if that clock jumps in either direction.
            is_fresh = 0 <= refresh_at_s - time.time() <= _TOKEN_REFRESH_S
            if not is_fresh or mtime_ns != signed_mtime_ns:
                # Imported lazily, because it takes 100 ms and most commands have no certificate.
                from quiesce_core.server.signed_tokens import sign_token

                user = os.environ.get(ON_BEHALF_OF_VARIABLE, "")
                token = sign_token(certificate, self.directory / KEY, on_behalf_of=user)
                refresh_at_s = time.time() + _TOKEN_REFRESH_S
                signed_mtime_ns = mtime_ns
        except (FileUnusable, OSError) as error:
            if not token:
                raise
            # The previous token stays valid for a few more minutes.
            tls.warn_reload_failed(error)
        self._cached_token = _CachedToken(token, now_s + tls.RELOAD_INTERVAL_S, refresh_at_s, signed_mtime_ns)
        return token

    def load_ssl_context(self, protocol: int) -> ssl.SSLContext:
        """Load a mutual TLS context from the current files. If they are unusable, return the last good context."""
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
            detail = f"it is missing, or does not match the key {key}: {error}"
            raise FileUnusable(file=certificate, detail=detail) from None
        return context


_load_certificate = cache_once()(DaemonCertificate)


def get_process_certificate() -> DaemonCertificate | None:
    """Return this process's certificate, or None if it has none. Raises FileUnusable."""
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
    """Return this daemon's own credentials, never falling back to a user's. Raises FileUnusable."""
    certificate = get_process_certificate()
    if certificate is None:
        return Credentials(ca="", token="", insecure=is_insecure_by_default(), verify_host=False)
    return certificate.credentials


def find_command_credentials(addresses: str, context_name: str = "") -> Credentials:
    """Return a command's credentials: a daemon certificate if one is configured, or else the user's defaults."""
    certificate = get_process_certificate()
    if certificate is None:
        return find_default_credentials(addresses, context_name)
    return certificate.credentials | {"verify_host": should_verify_host()}
