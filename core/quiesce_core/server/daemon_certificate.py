"""Loads this process's certificate, and provides the credentials that daemons and commands use to call daemons.

Each daemon has a certificate directory, and signs its own tokens with the key in it. Commands on the same machine may
use the directory too. Its path is kept in an environment variable, so that the child processes for imports and restore
drills inherit it.

Changed files are reloaded without a restart. If the files do not match, for example because only some have been copied
so far, the previous versions stay in use. They also stay in use if they pass the chain check and the new files do not.
"""

import os
import re
import ssl
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from quiesce.addresses import is_same_or_successor
from quiesce.caching import cache_once
from quiesce.contexts import ClusterContext, find_context_by_address
from quiesce.errors import FileUnusable
from quiesce.rpc import tls
from quiesce.rpc.credentials import (
    CA_VARIABLE,
    INSECURE_VARIABLE,
    Credentials,
    find_default_credentials,
    is_insecure_by_default,
    should_verify_host,
)
from quiesce.v1.node_pb2 import NodeReplacement
from quiesce_core.server.key_pair import KeyPair, read_key_pair

# The files in a daemon's certificate directory, named as in Kubernetes' cert-manager.
AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
CERTIFICATES_VARIABLE = "QUIESCE_CERTIFICATES"
# The user on whose behalf a coordinator's child process acts.
ON_BEHALF_OF_VARIABLE = "QUIESCE_ON_BEHALF_OF"
# Set for a child process whose calls must not use OrientDB's security classes.
CLOSES_SECURITY_VARIABLE = "QUIESCE_CLOSES_SECURITY"
# The common name of a certificate that `quiesce certs issue` creates for a node.
_NODE_NAME = re.compile(r"node-(\d{1,19})")
# A signed token is valid for ten minutes.
TOKEN_REFRESH_S = 300
_PROTOCOLS: tuple[int, ...] = (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
# OpenSSL's reasons for refusing to load a certificate and its key.
_MISMATCH_REASONS = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
_WEAKNESSES = {
    "CA_MD_TOO_WEAK": "it is signed with SHA-1 or MD5, which is too weak. Get a certificate that uses SHA-256",
    "EE_KEY_TOO_SMALL": "its key is too short. Use RSA with at least 2048 bits, P-256 or P-384",
    "CA_KEY_TOO_SMALL": "the key of one of its authorities is too short. RSA keys need at least 2048 bits",
}


class _CachedToken(NamedTuple):
    token: str = ""
    # When to next check the certificate for changes, on the monotonic clock.
    next_check_s: float = 0.0
    # When to sign a new token, in Unix seconds.
    refresh_at_s: float = 0.0
    signer: KeyPair | None = None


class DaemonCertificate:
    """A daemon's certificate, private key and trusted authorities, loaded from a directory.

    Raises:
        FileUnusable: a file is unreadable, contains no certificate, or does not match the other files.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authorities = tls.TrustedAuthorities(directory / AUTHORITY)
        self._cached_token = _CachedToken()
        self._key_pair = self._read_key_pair()
        # The last contexts that were created with that key pair, keyed by SSL protocol.
        self._contexts = {protocol: self._create_ssl_context(protocol, self._key_pair) for protocol in _PROTOCOLS}
        # The changed files that were tried last, and when to try them again, on the monotonic clock.
        self._last_renewal: tuple[KeyPair | None, float] = (None, 0.0)

    @property
    def credentials(self) -> Credentials:
        """Client credentials that grant full access."""
        return Credentials(ca=self.authorities.path, token=self.get_signed_token, insecure=False, verify_host=False)

    def get_signed_token(self) -> str:
        """Return a short-lived token signed with this certificate's key.

        The token is cached, and renewed every few minutes or when the certificate changes. If renewal fails, the
        previous token is returned. Without a previous token, FileUnusable is raised.
        """
        token, next_check_s, refresh_at_s, signer = self._cached_token
        now_s = time.monotonic()
        if now_s < next_check_s:
            return token

        key_pair = self.load_key_pair()
        try:
            # Token expiry uses the wall clock, so also renew the token if that clock jumps in either direction.
            is_fresh = 0 <= refresh_at_s - time.time() <= TOKEN_REFRESH_S
            if not is_fresh or key_pair != signer:
                # Imported lazily, because it takes 100 ms and most commands have no certificate.
                from quiesce_core.server.signed_tokens import sign_token_with_pair

                token = sign_token_with_pair(
                    key_pair,
                    on_behalf_of=os.environ.get(ON_BEHALF_OF_VARIABLE, ""),
                    closes_security=CLOSES_SECURITY_VARIABLE in os.environ,
                )
                refresh_at_s = time.time() + TOKEN_REFRESH_S
                signer = key_pair
        except FileUnusable as error:
            if not token:
                raise
            # The previous token stays valid for a few more minutes.
            tls.warn_reload_failed(error)
        self._cached_token = _CachedToken(token, now_s + tls.RELOAD_INTERVAL_S, refresh_at_s, signer)
        return token

    def load_key_pair(self) -> KeyPair:
        """Return the certificate and key in use, after switching to changed files unless they are broken."""
        try:
            key_pair = self._read_key_pair()
            if key_pair != self._key_pair:
                self._try_renewal(key_pair)
        except FileUnusable as error:
            tls.warn_reload_failed(error)
        return self._key_pair

    def load_ssl_context(self, protocol: int) -> ssl.SSLContext:
        """Return a mutual TLS context with the certificate in use and the current authorities."""
        key_pair = self.load_key_pair()
        try:
            self._contexts[protocol] = self._create_ssl_context(protocol, key_pair)
        except FileUnusable:
            # Python loads certificates only from files, so the last context must do. It can gain authorities, but not
            # lose any. The cause is logged by `load_key_pair` or `load_certificates`.
            self.authorities.add_to_context(self._contexts[protocol], self.authorities.load_certificates())
        return self._contexts[protocol]

    def _read_key_pair(self) -> KeyPair:
        return read_key_pair(self.directory / CERTIFICATE, self.directory / KEY)

    def _try_renewal(self, key_pair: KeyPair) -> None:
        """Switch to a new key pair, or raise FileUnusable. Do nothing if it has just been tried."""
        tried_pair, next_check_s = self._last_renewal
        # Every connection leads here. Refused files can become valid later, when `ca.crt` changes or time passes.
        if key_pair == tried_pair and time.monotonic() < next_check_s:
            return
        self._last_renewal = (key_pair, time.monotonic() + tls.RELOAD_INTERVAL_S)
        from quiesce_core.server.signed_tokens import diagnose_key_pair

        contexts = {protocol: self._create_ssl_context(protocol, key_pair) for protocol in _PROTOCOLS}
        authorities = tls.read_file(self.authorities.path)
        rejection = diagnose_key_pair(key_pair, authorities)
        if rejection and not diagnose_key_pair(self._key_pair, authorities):
            raise FileUnusable(file=key_pair.certificate_path, detail=rejection)
        self._contexts = contexts
        self._key_pair = key_pair

    def _create_ssl_context(self, protocol: int, key_pair: KeyPair) -> ssl.SSLContext:
        """Create a context from the files. Raises FileUnusable, also if they no longer contain `key_pair`."""
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        self.authorities.add_to_context(context, tls.read_file(self.authorities.path))
        try:
            context.load_cert_chain(key_pair.certificate_path, key_pair.key_path)
        except OSError as error:
            raise FileUnusable(file=key_pair.certificate_path, detail=_explain_load_error(error, key_pair)) from None
        if self._read_key_pair() != key_pair:
            raise FileUnusable(file=key_pair.certificate_path, detail="it changed while it was being loaded")
        return context


def _explain_load_error(error: OSError, key_pair: KeyPair) -> str:
    reason = getattr(error, "reason", "")
    if reason in _MISMATCH_REASONS:
        return key_pair.explain_mismatch()
    return _WEAKNESSES.get(reason, f"it or the key {key_pair.key_path} is incomplete or not in PEM format: {error}")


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
    """Return a command's credentials: a daemon certificate if one is configured, or else the user's defaults.

    A proxy need not have its certificate from the cluster's authority. With `verify_host`, the authority therefore
    comes from QUIESCE_CA or the context, even if the command authenticates with a daemon certificate.
    """
    certificate = get_process_certificate()
    if certificate is None:
        return find_default_credentials(addresses, context_name)

    ca = os.environ.get(CA_VARIABLE, "")
    context = None if ca else _find_tls_context(addresses, context_name)
    if not should_verify_host(context):
        return certificate.credentials
    trusted_ca = context.ca if context else ca or certificate.authorities.path
    return certificate.credentials | {"ca": trusted_ca, "verify_host": True}


def _find_tls_context(addresses: str, context_name: str) -> ClusterContext | None:
    """Return the context that says how to verify the servers at these addresses, if there is one."""
    try:
        named_context = find_context_by_address(addresses, context_name)
    except FileUnusable:
        # A daemon certificate is the last way in, and is often used under `sudo`, with another user's home directory.
        return None
    if named_context is None:
        return None
    _, context = named_context
    # A public or company-wide CA also vouches for unrelated servers, which must not get a daemon's token.
    return context if context.uses_tls and context.has_hosts(addresses) else None


def parse_node_name(common_name: str) -> int | None:
    """Return the id of the node that a certificate belongs to, or None if its name is valid for any daemon."""
    match = _NODE_NAME.fullmatch(common_name)
    return None if match is None else int(match[1])


def list_retired_node_ids(
    member_ids: Iterable[int], removed_ids: Collection[int], replacements: Iterable[NodeReplacement]
) -> frozenset[int]:
    """Return the removed nodes whose certificates are refused, because no present or future successor uses them."""
    active_ids = {*member_ids, *(replacement.successor_id for replacement in replacements)}.difference(removed_ids)
    return frozenset(
        node_id for node_id in removed_ids if not any(is_same_or_successor(other, node_id) for other in active_ids)
    )
