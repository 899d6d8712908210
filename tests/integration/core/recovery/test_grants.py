"""Grants follow a database's identity through drops, recoveries, imports, restores and standbys."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from quiesce.errors import DatabaseNotInHistory, NotAllowed
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import DATABASE_IDS
from quiesce.v1.access_pb2 import RIGHT_READ
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import ClusterLevel, RestoreExclusions
from quiesce.v1.records_pb2 import GetRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.snapshot_records_pb2 import OpenSnapshotDatabaseRequest
from quiesce_cli.terminal.commands.backups.recover import describe_plan, describe_result
from quiesce_core.recovery.hidden import settle_attempts
from quiesce_core.recovery.history.reader import read_history
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema.grants import GRANT_LEVEL, limit_ids
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import Authorizer, MethodAccess, UserCall
from quiesce_node.offline.restore import restore_node
from tests.support.cluster.database import NAME
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.site import RecordingAttempt, recover_whole
from tests.support.nodes.accounts import KEY, create_encrypted_repository
from tests.support.nodes.entries import Replica, alter, command, create, new_class, new_database, write
from tests.support.nodes.grants import ReplicaUsers
from tests.support.nodes.standby import StandbyReplica
from tests.support.repository.archived import ArchivedReplica

RAISE_LEVEL = command(raise_level=ClusterLevel(level=GRANT_LEVEL, version="test"))


def drop(name: str = NAME) -> Command:
    return command(drop_database={"name": name})


def by(user: str, made: Command) -> Command:
    made.user = user
    return made


def list_users_with_access(users: ReplicaUsers, name: str = NAME) -> set[str]:
    return {user for user in users.tokens if users.authenticate(user).can_use_database(name)}


def list_suspended_users(users: ReplicaUsers) -> set[str]:
    return {name for name, user in users.list_users().items() if any(grant.suspended for grant in user.grants)}


class Customers(ArchivedSite):
    """Database `people` of the user `old`, with one record and the snapshot `first`."""

    def __init__(self, directory: Path, level: int = GRANT_LEVEL) -> None:
        super().__init__(directory, level)
        self.users = ReplicaUsers(self.replica)
        self.users.create("old", NAME)
        self.rid = self.sql("CREATE CLASS Note", "INSERT INTO Note SET owner = 'old'")
        self.first = self.back_up()

    def pass_name_on(self) -> None:
        """Drop the database, and create it again for the user `new`."""
        self.cluster.apply(drop(), new_database(), alter(new_class("Note")), write(create("Note", owner="new")))
        self.users.create("new", NAME)

    def list_readers(self, point: RecoveryPoint, name: str = NAME) -> set[str]:
        database_id = point.open_database(name).definition.id
        callers = map(self.users.authenticate, self.users.tokens)
        return {caller.name for caller in callers if caller.can_use_past_database(name, database_id)}

    def recover_as(self, user: str, point: RecoveryPoint, **fields: Any) -> str:
        """Recover a whole database, and return the new name of the one that it has replaced."""
        self.cluster.log.before_apply = lambda proposed: by(user, proposed)
        return recover_whole(self.cluster, point, **fields).whole_database.replaced_database


@pytest.fixture
def site(tmp_path: Path) -> Customers:
    return Customers(tmp_path)


def test_database_with_a_reused_name_shares_nothing_with_its_predecessor(site: Customers) -> None:
    site.pass_name_on()
    assert list_users_with_access(site.users) == {"new"}
    assert (site.list_readers(site.first), site.list_readers(site.back_up())) == ({"old"}, {"new"})
    assert list_suspended_users(site.users) == {"old"}

    old = site.users.authenticate("old")
    assert not old.can_use_database("another")
    for request in (GetRequest(database=NAME), RecoverRequest(database=NAME, replace=True)):
        with pytest.raises(NotAllowed, match="another one with that name"):
            old.authorize_request(request, RIGHT_READ)
    old.authorize_request(OpenSnapshotDatabaseRequest(database=NAME), RIGHT_READ)


def test_history_shows_each_user_only_its_own_database(site: Customers) -> None:
    site.pass_name_on()
    site.flush()

    def read(user: str, **filters: Any) -> Any:
        ids = site.users.authenticate(user).grants[NAME].database_ids
        return read_history(site.open_history(), GetHistoryRequest(database=NAME, **filters), database_ids=ids)

    def list_ids(history: Any) -> set[int]:
        return {statement.id for statement in history.statements}

    assert list_ids(read("old")) | list_ids(read("new")) == list_ids(site.history())
    assert not list_ids(read("old")) & list_ids(read("new"))
    for user in ("old", "new"):
        bodies = [version.body for version in read(user, record=site.rid.to_proto()).versions if version.body]
        assert [user in body for body in bodies] == [True]
    with pytest.raises(DatabaseNotInHistory):
        read("new", record=site.rid.to_proto(), until_name=site.first.manifest.snapshot_id)


def test_recovery_under_the_name_revives_the_grants_with_their_earlier_backups(site: Customers) -> None:
    site.cluster.apply(drop())
    assert list_suspended_users(site.users) == {"old"}
    site.recover_as("old", site.first)
    second = site.back_up()
    site.recover_as("", site.first, replace=True)
    site.users.create("colleague", NAME)
    assert list_users_with_access(site.users) == {"old", "colleague"}
    for point in (site.first, second, site.back_up()):
        assert site.list_readers(point) == {"old", "colleague"}


def test_replacing_another_customers_database_swaps_the_grants(site: Customers) -> None:
    site.pass_name_on()
    with pytest.raises(NotAllowed):
        site.recover_as("old", site.first, replace=True)
    site.cluster.apply(*(drop(name) for name in site.cluster.databases if name != NAME))
    replaced = site.recover_as("", site.first, replace=True)
    assert (list_users_with_access(site.users), list_users_with_access(site.users, replaced)) == ({"old"}, set())
    site.recover_as("", site.back_up(), database=replaced, target_database=NAME, replace=True)
    assert (list_users_with_access(site.users), site.list_readers(site.first)) == ({"new"}, {"old"})


def test_replacement_names_the_users_who_lose_access(site: Customers) -> None:
    def list_suspended(**fields: Any) -> list[str]:
        return list(recover_whole(site.cluster, site.first, replace=True, **fields).whole_database.suspended_users)

    site.users.create("bystander", "another")
    assert list_suspended(dry_run=True) == list_suspended() == []
    site.pass_name_on()
    plan = Job(recovery={"report": recover_whole(site.cluster, site.first, replace=True, dry_run=True)})
    assert "suspends the grants of these users: new." in describe_plan(plan).splitlines()[0]

    attempt = RecordingAttempt("recovery-last")
    report = recover_whole(site.cluster, site.first, attempt, replace=True)
    assert list(report.whole_database.suspended_users) == sorted(list_suspended_users(site.users)) == ["new"]
    assert "now suspended: new." in describe_result(Job(recovery={"report": report}))
    # A coordinator that takes the job over after the replacement reports the same.
    request = RecoverRequest(database=NAME)
    assert site.cluster.run_with_client(lambda client: settle_attempts(client, request, attempt.job_id, 1)) == report


def test_copies_of_one_database_are_unrelated_unless_one_refreshes_the_other(site: Customers) -> None:
    site.users.create("analyst", "copy")
    for _ in range(2):
        site.recover_as("", site.first, target_database="copy", replace=True)
        assert list_users_with_access(site.users, "copy") == {"analyst"}
    site.cluster.apply(drop("copy"))
    site.recover_as("", site.first, target_database="copy")
    assert list_users_with_access(site.users, "copy") == set()


def test_backup_of_another_cluster_revives_nothing_but_may_replace_the_content(site: Customers) -> None:
    foreign = RecoveryPoint(site.repository, replace(site.first.manifest, cluster_id="other"))
    site.recover_as("", foreign, replace=True)
    assert list_users_with_access(site.users) == {"old"}
    site.cluster.apply(drop())
    site.recover_as("", foreign)
    assert list_users_with_access(site.users) == set()


def test_file_with_the_id_of_another_database_does_not_open_its_backups(site: Customers) -> None:
    site.pass_name_on()
    site.recover_as("new", site.first, replace=True)
    assert (list_users_with_access(site.users), site.list_readers(site.first)) == ({"new"}, {"old"})


def test_grant_for_a_future_name_binds_to_the_next_new_database(site: Customers) -> None:
    site.cluster.apply(drop())
    site.users.create("new", NAME)
    assert site.list_readers(site.first) == {"old"}
    site.recover_as("", site.first)
    assert list_users_with_access(site.users) == {"old"}
    # A failed import does not use the grant up.
    site.cluster.apply(drop(), new_database(importing=True), drop(), new_database())
    assert list_users_with_access(site.users) == {"new"}
    site.cluster.apply(drop(), new_database())
    assert list_users_with_access(site.users) == set()


def test_import_into_an_empty_database_keeps_its_grants(site: Customers) -> None:
    site.users.create("importer", "shop")
    publish = command(publish_database={"name": "hidden", "replaces": "shop"})
    site.cluster.apply(new_database("shop"), new_database("hidden", importing=True), publish)
    assert list_users_with_access(site.users, "shop") == {"importer"}


def test_only_granting_again_opens_the_new_database(site: Customers) -> None:
    site.pass_name_on()
    site.users.create_token("old")
    assert list_users_with_access(site.users) == {"new"}
    site.users.grant("old", NAME)
    assert (list_users_with_access(site.users), list_suspended_users(site.users)) == ({"old", "new"}, set())


def test_user_who_drops_a_database_may_create_it_again_unless_it_is_promised(site: Customers) -> None:
    site.users.create("colleague", NAME)
    site.cluster.apply(by("old", drop()))
    assert site.replica.apply_refused(by("colleague", new_database()))[0] == "NOT_ALLOWED"
    site.cluster.apply(by("old", new_database()))
    assert list_users_with_access(site.users) == {"old"}
    site.cluster.apply(by("old", drop()))
    site.users.create("new", NAME)
    assert site.replica.apply_refused(by("old", new_database()))[0] == "NOT_ALLOWED"


def test_user_may_not_create_a_database_again_after_its_name_had_another_owner(site: Customers) -> None:
    site.cluster.apply(by("old", drop()), new_database())
    site.users.create("new", NAME)
    site.cluster.apply(by("new", drop()))
    assert site.replica.apply_refused(by("old", new_database()))[0] == "NOT_ALLOWED"
    site.cluster.apply(by("new", new_database()))
    assert list_users_with_access(site.users) == {"new"}


def test_calls_in_flight_do_not_reach_the_new_database(site: Customers) -> None:
    access = MethodAccess(None, "/quiesce.v1.Records/Scan")
    call = UserCall(access, Authorizer(bytes), "", site.users.authenticate("old"))
    call.used_databases.add(NAME)
    site.pass_name_on()
    with pytest.raises(NotAllowed):
        call.check_still_allowed(site.users.authenticate("old"))
    for late in (write(create("Note")), alter(new_class("Late")), drop()):
        assert site.replica.apply_refused(by("old", late))[0] == "NOT_ALLOWED"


def test_restricted_administrator_cannot_reach_the_other_database_through_users(site: Customers) -> None:
    site.cluster.apply(drop())
    with pytest.raises(NotAllowed):
        site.users.create("puppet", NAME, by="old")
    site.cluster.apply(new_database())
    site.users.create("new", NAME)
    assert (set(site.users.list_users(by="old")), set(site.users.list_users(by="new"))) == ({"old"}, {"new"})
    with pytest.raises(NotAllowed):
        site.users.grant("old", NAME, by="old")
    with pytest.raises(NotAllowed):
        site.users.create_token("old", by="new")
    site.users.create("colleague", NAME, by="new")


def test_held_level_stores_nothing_new_and_its_grants_bind_when_it_rises(tmp_path: Path) -> None:
    site = Customers(tmp_path, GRANT_LEVEL - 1)
    site.pass_name_on()
    second = site.back_up()
    site.recover_as("", second, replace=True)
    site.recover_as("", second, target_database="copy")
    third = site.back_up()
    assert list_users_with_access(site.users) == site.list_readers(site.first) == {"old", "new"}
    state = site.replica.state.store.state
    assert not any(account.user.grants for account in state.accounts.values())
    assert not any(schema.definition.former_ids or schema.definition.copy_of for schema in state.databases.values())

    site.cluster.apply(RAISE_LEVEL)
    assert (site.list_readers(site.first), site.list_readers(third)) == (set(), {"old", "new"})
    site.cluster.apply(drop(), new_database())
    assert list_users_with_access(site.users) == set()
    site.recover_as("", third, replace=True)
    assert list_users_with_access(site.users) == {"old", "new"}


def test_list_of_ids_is_bounded_and_keeps_the_first() -> None:
    assert limit_ids([3, 1]) == [1, 3]
    assert limit_ids(range(DATABASE_IDS + 2)) == [0, *range(3, DATABASE_IDS + 2)]


@pytest.fixture
def primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ArchivedReplica]:
    (tmp_path / "key").write_text(KEY)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    with closing(ArchivedReplica(tmp_path, create_encrypted_repository(tmp_path / "repository"))) as primary:
        primary.apply_ok(new_database(SYSTEM), RAISE_LEVEL)
        ReplicaUsers(primary.replica, primary.apply).create("old", NAME)
        primary.apply_ok(new_database())
        yield primary


def restore(primary: ArchivedReplica, tmp_path: Path, snapshot_id: str, **options: Any) -> Replica:
    directory = tmp_path / "restored"
    restore_node(directory, primary.repository, snapshot_id, 1, "c3", {1: "127.0.0.1:1"}, with_users=True, **options)
    return Replica(directory)


def test_standby_and_restore_to_a_later_position_get_the_suspension(primary: ArchivedReplica, tmp_path: Path) -> None:
    standby = StandbyReplica(tmp_path / "standby", primary)
    end = primary.apply_ok(drop(), new_database())
    standby.follow()
    for replica in (standby, restore(primary, tmp_path, "standby", until=end)):
        with closing(replica.state):
            assert list_suspended_users(ReplicaUsers(replica)) == {"old"}


def test_change_log_marks_the_accounts_of_a_drop_for_older_standbys(site: Customers) -> None:
    site.cluster.apply(drop())
    with site.replica.state.store.open_change_log() as log:
        values, _, _ = log.read_changes(log.state.complete_after, 1 << 20)
    accounts = [change for change in map(Change.FromString, values) if change.HasField("account")]
    assert [change.follows_schema for change in accounts] == [False] * (len(accounts) - 1) + [True]


def test_standby_suspends_the_grants_of_its_own_users(primary: ArchivedReplica, tmp_path: Path) -> None:
    standby = StandbyReplica(tmp_path / "standby", primary, with_users=False)
    with closing(standby.state):
        users = ReplicaUsers(standby)
        users.create("local", NAME)
        standby.apply_ok(RAISE_LEVEL)
        primary.apply_ok(drop(), new_database())
        standby.follow()
        assert "local" in list_suspended_users(users)


@pytest.mark.parametrize(("level", "has_access"), [(GRANT_LEVEL - 1, True), (GRANT_LEVEL, False)])
def test_own_users_of_a_standby_keep_a_name_if_its_primary_does_not_bind_grants(
    tmp_path: Path, level: int, has_access: bool
) -> None:
    def replace_database(source: dict[str, Any], replaced_name: str) -> None:
        request = {"database": "hidden", "new_name": NAME, "replaced_name": replaced_name, "source": source}
        primary.apply_ok(new_database("hidden", importing=True), command(publish_recovered=request))
        standby.follow()

    with closing(ArchivedReplica(tmp_path)) as primary:
        primary.apply_ok(new_database(SYSTEM), new_database(), command(raise_level=ClusterLevel(level=level)))
        standby = StandbyReplica(tmp_path / "standby", primary, with_users=False)
        with closing(standby.state):
            standby.apply_ok(RAISE_LEVEL)
            users = ReplicaUsers(standby)
            users.create("local", NAME)
            replace_database({"name": NAME, "database_id": 2}, "first")
            assert list_users_with_access(users) == {"local"}
            replace_database({"name": "template", "database_id": 99}, "second")
            assert users.authenticate("local").can_use_database(NAME) is has_access


def test_restore_without_a_database_suspends_its_grants(primary: ArchivedReplica, tmp_path: Path) -> None:
    primary.back_up("s1")
    replica = restore(primary, tmp_path, "s1", exclusions=RestoreExclusions(databases=[NAME]))
    with closing(replica.state):
        replica.apply_ok(new_database())
        assert list_suspended_users(ReplicaUsers(replica)) == {"old"}


def test_restored_cluster_suspends_grants_before_all_its_nodes_have_met(
    tmp_path: Path, primary: ArchivedReplica
) -> None:
    primary.back_up("s1")
    replica = restore(primary, tmp_path, "s1")
    with closing(replica.state):
        replica.apply_ok(drop(), new_database())
        assert list_suspended_users(ReplicaUsers(replica)) == {"old"}
