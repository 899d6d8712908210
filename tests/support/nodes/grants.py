"""Manages users through the product's service, on a replica without Raft."""

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

from quiesce.internal.v1.peer_pb2 import ChangeAccount, Command, Outcome
from quiesce.v1.access_pb2 import ROLE_ADMIN, Role
from quiesce.v1.users_pb2 import CreateTokenRequest, CreateUserRequest, ListUsersRequest, UpdateUserRequest, User
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.shares import AdmissionController
from quiesce_node.api.users import UsersService, UserTokens
from quiesce_node.serving.proposals import raise_on_failure
from tests.support.nodes.entries import Replica, command

_CONTEXT: Any = SimpleNamespace(time_remaining=lambda: 5.0, invocation_metadata=tuple)


class ReplicaUsers:
    """The users of a replica. It stands in for the node's calls and proposals. `apply` appends a command to the log."""

    def __init__(self, replica: Replica, apply: Callable[[Command], list[Outcome]] | None = None) -> None:
        self.admission = AdmissionController("")
        self._apply = apply or replica
        stand_in: Any = self
        self.directory = UserTokens(stand_in, replica.state, stand_in)
        self._service = UsersService(stand_in, self.directory, stand_in, replica.state)
        self.tokens: dict[str, str] = {}

    def check_cluster_id(self, _: object) -> None:
        pass

    def check_accepts_writes(self) -> None:
        pass

    async def wait_for_earlier_leaders(self, _timeout_s: float) -> None:
        pass

    async def propose(self, *, change_account: ChangeAccount, timeout_s: float) -> None:
        raise_on_failure(self._apply(command(change_account=change_account))[0])

    def create(self, name: str, *databases: str, role: Role.ValueType = ROLE_ADMIN, by: str = "") -> None:
        self._call(self._service.Create(CreateUserRequest(name=name, roles=[role], databases=databases), _CONTEXT), by)
        self.create_token(name, by=by)

    def create_token(self, name: str, *, by: str = "") -> None:
        self.tokens[name] = self._call(self._service.CreateToken(CreateTokenRequest(user=name), _CONTEXT), by).token

    def grant(self, name: str, *databases: str, by: str = "") -> None:
        request = UpdateUserRequest(name=name, user=User(databases=databases), fields={"paths": ["databases"]})
        self._call(self._service.Update(request, _CONTEXT), by)

    def list_users(self, *, by: str = "") -> dict[str, User]:
        return {user.name: user for user in self._call(self._service.List(ListUsersRequest(), _CONTEXT), by).users}

    def authenticate(self, name: str) -> Caller:
        return self.directory.get_current_caller(self.tokens[name])

    def _call[Result](self, call: Coroutine[Any, Any, Result], by: str) -> Result:
        context = contextvars.copy_context()
        context.run(CALLER.set, self.authenticate(by) if by else None)
        with asyncio.Runner() as runner:
            return runner.run(call, context=context)
