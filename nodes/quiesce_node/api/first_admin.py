"""Creates the first administrator of a new cluster, an ordinary user whose token `quiesce init` generated.

The nodes' configuration contains only the token's hash, and stays on the hosts after the token is revoked. The
replicated state therefore records that the user was created, and no node ever creates it again (docs/decisions/0061).
"""

import structlog

from quiesce.errors import QuiesceError
from quiesce.internal.v1.peer_pb2 import Account, ChangeAccount
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.text import clock_ms
from quiesce.v1.users_pb2 import TokenInfo, User
from quiesce_core.base.waiting import retry, subscribe
from quiesce_core.server.access import FIRST_ADMIN, SETUP_ADMIN_ROLES
from quiesce_node.raft import Consensus
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState

_log = structlog.get_logger("users")


async def create_first_admin(
    token_hash: str, consensus: Consensus, state: ReplicatedState, proposals: Proposer
) -> None:
    """Wait until the first administrator can no longer be created. If this node leads before then, create the user."""

    async def create_if_leader() -> None:
        if consensus.is_leader and not state.store.state.is_first_admin_closed:
            await proposals.propose(timeout_s=CLIENT_TIMEOUT_S, change_account=_build_creation(token_hash))
            _log.info("created the first administrator", user=FIRST_ADMIN)

    with subscribe(state.changed, consensus.leader_changed) as changes:
        while not state.store.state.is_first_admin_closed:
            await retry(create_if_leader, QuiesceError, warning="did not create the first administrator")
            await changes.wait()


def _build_creation(token_hash: str) -> ChangeAccount:
    now_ms = clock_ms()
    token = TokenInfo(id=token_hash, description="quiesce init", created_ms=now_ms)
    user = User(name=FIRST_ADMIN, roles=SETUP_ADMIN_ROLES, created_ms=now_ms, tokens=[token])
    return ChangeAccount(account=Account(user=user), is_first_admin=True)
