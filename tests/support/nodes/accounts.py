"""Users in replicas and in encrypted snapshots."""

from pathlib import Path

from quiesce.internal.v1.peer_pb2 import Account, ChangeAccount, Command
from quiesce.v1.access_pb2 import ROLE_WRITER
from quiesce.v1.users_pb2 import TokenInfo, User
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_node.store import Store
from tests.support.nodes.entries import command

KEY = generate_key()
HASHES = (b"hash-of-a-password", b"hash-of-a-token")


def create_user(name: str) -> Command:
    user = User(name=name, roles=[ROLE_WRITER], databases=["people"], tokens=[TokenInfo(id=HASHES[1].decode())])
    return command(change_account=ChangeAccount(account=Account(user=user, password_hash=HASHES[0].decode())))


def create_encrypted_repository(directory: Path) -> Repository:
    create_repository(str(directory), {"test": KEY}, 1)
    return open_repository(directory)


def copy_first_snapshot(source: Repository, target: Repository) -> bool:
    return copy_snapshot(source, target, source.read_manifest("s1"))


def read_accounts(node_directory: Path) -> dict[str, Account]:
    store = Store(node_directory / "store")
    store.close()
    return dict(store.state.accounts)
