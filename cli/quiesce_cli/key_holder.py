"""Lets the holder of the certificate authority's key use a cluster that cannot give them a user.

A cluster that awaits a restore has no users, and a standby has only the primary's. On the machine where `quiesce init`
left `ca.key`, commands then sign short-lived tokens with that key. These tokens have a daemon's rights, so they are
never saved or printed, and a command never falls back to them because a user's token was rejected.
"""

import time
from pathlib import Path

from quiesce.caching import cache_once
from quiesce.contexts import ClusterContext
from quiesce.errors import FileUnusable
from quiesce.rpc.credentials import Credentials, should_verify_host
from quiesce_core.server.access import KEY_HOLDER
from quiesce_core.server.certificates import has_authority, sign_token_with_authority
from quiesce_core.server.daemon_certificate import TOKEN_REFRESH_S


def has_ca_key(context: ClusterContext) -> bool:
    """Return whether the CA's key is stored next to the context's CA certificate."""
    return bool(context.ca) and has_authority(Path(context.ca).parent)


def build_key_holder_credentials(context_name: str, context: ClusterContext) -> Credentials:
    """Return credentials that sign their tokens with the key of a context's CA. Raises FileUnusable."""
    directory = Path(context.ca).parent
    if not has_ca_key(context):
        raise FileUnusable(
            file=directory,
            detail=f"it does not contain ca.key, which context `{context_name}` needs until it has a user's token. "
            "Put the file back, run `quiesce users login`, or set QUIESCE_CERTIFICATES to a daemon's certificate "
            "directory",
        )

    def get_token() -> str:
        return _sign_token(directory, int(time.time()) // TOKEN_REFRESH_S)

    # Report an unusable key now, rather than in the middle of a call.
    get_token()
    return Credentials(ca=context.ca, token=get_token, insecure=False, verify_host=should_verify_host(context))


@cache_once(1)
def _sign_token(directory: Path, _period: int) -> str:
    """Sign a token, which is reused until the number of the refresh period changes."""
    return sign_token_with_authority(directory, KEY_HOLDER)
