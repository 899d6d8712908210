"""The rules about user accounts that the nodes and the command line share."""

from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.users_pb2 import User


def is_administrator(user: User) -> bool:
    """Return whether a user can manage the whole cluster: an unlocked `admin` who is not restricted to databases.

    The state machine applies this rule, so a change needs a new cluster level.
    """
    return ROLE_ADMIN in user.roles and not user.databases and not user.locked
