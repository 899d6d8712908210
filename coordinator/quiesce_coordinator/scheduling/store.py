"""Stores policies in the system database, and encodes them for manifests, so that a restore brings them back."""

from collections.abc import Callable, Sequence

from quiesce.errors import UnknownPolicy
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import (
    ConfirmedDocumentStore,
    DocumentChange,
    StoredDocument,
    retry_on_conflict,
)
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.scheduling.spec import decode_spec, upgrade_flat_spec
from quiesce_coordinator.scheduling.watch import PolicyWatch
from quiesce_core.base.unknown_fields.codec import JsonObject, TolerantCodec
from quiesce_core.base.waiting import Notifier
from quiesce_core.schema.system import POLICY, POLICY_KEY
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.manifest import PolicyDocument


def _upgrade_policy(stored: JsonObject) -> JsonObject:
    spec = stored.get("spec")
    is_flat = isinstance(spec, dict) and "schedule" not in spec
    return stored | {"spec": upgrade_flat_spec(stored["spec"])} if is_flat else stored


_CODEC = TolerantCodec(
    BackupPolicy, upgrade=_upgrade_policy, decode_message=lambda _, fields: decode_spec(dict(fields))
)
POLICIES = JsonDocumentClass(POLICY, _CODEC, lambda policy: policy.spec.name, key=POLICY_KEY)
MAX_POLICIES = 1_000


class PolicyStore(ConfirmedDocumentStore[BackupPolicy]):
    """Reads and writes policies. `changed` is set after each write, and wakes the work queue.

    A coordinator passes its `watch`, which then sees every policy before any other part of the coordinator does.
    """

    def __init__(self, client: DaemonClient, watch: PolicyWatch | None = None) -> None:
        super().__init__(client, POLICIES)
        self.changed = Notifier()
        self._watch = watch

    async def load_all(self) -> list[StoredDocument[BackupPolicy]]:
        """Return all readable policies in no particular order, and report any that have become weaker."""
        if self._watch is None:
            return await super().load_all()
        seen_before_load = self._watch.seen
        entries = await super().load_all()
        self._watch.compare((entry.value for entry in entries), seen_before_load)
        return entries

    async def compare_and_set(self, entry: StoredDocument[BackupPolicy], value: BackupPolicy) -> None:
        """Write a policy if it has not changed since it was read."""
        await super().compare_and_set(entry, value)
        self.changed.notify()

    async def is_archive_paused(self) -> bool:
        """Return whether there is a policy with continuous backup that is paused."""
        policy = find_continuous_policy(await self.load_policies())
        return policy is not None and policy.paused

    async def put_all(
        self, changes: Sequence[DocumentChange[BackupPolicy]], removals: Sequence[StoredDocument[BackupPolicy]] = ()
    ) -> None:
        """Create, change and delete several policies in one transaction."""
        await self.ensure_class()
        await super().put_all(changes, removals)
        self.changed.notify()

    async def list_policies(self) -> list[StoredDocument[BackupPolicy]]:
        """Return all policies, sorted by name."""
        return sorted(await self.load_all(), key=lambda entry: entry.value.spec.name)

    async def load_policies(self) -> list[BackupPolicy]:
        """Return all policies sorted by name, without the record versions that are needed to update them."""
        return [entry.value for entry in await self.list_policies()]

    async def build_manifest_documents(self) -> list[PolicyDocument]:
        """Return all policies in the paused form that a manifest stores for a restored cluster."""
        return [
            PolicyDocument(**POLICIES.encode(entry.value.reset_for_restored_cluster(), entry.decode_fields()))
            for entry in await self.list_policies()
        ]

    async def find_policy(self, name: str) -> StoredDocument[BackupPolicy]:
        """Return one policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        for entry in await self.load_all():
            if entry.value.spec.name == name:
                return entry
        raise UnknownPolicy(policy=name)

    async def update_policy(
        self, name: str, change: Callable[[BackupPolicy], BackupPolicy]
    ) -> StoredDocument[BackupPolicy]:
        """Apply `change` to a stored policy, retrying if the scheduler modifies the policy concurrently.

        Raises:
            UnknownPolicy: no policy has this name.
        """

        async def update() -> StoredDocument[BackupPolicy]:
            entry = await self.find_policy(name)
            await self.compare_and_set(entry, change(entry.value))
            return entry

        return await retry_on_conflict(update)

    async def add_events(self, name: str, now_ms: int, lines: Sequence[str]) -> None:
        """Add lines to the event log of a policy. Raises UnknownPolicy."""

        def append_events(policy: BackupPolicy) -> BackupPolicy:
            for line in lines:
                policy = policy.with_event(now_ms, line)
            return policy

        if lines:
            await self.update_policy(name, append_events)

    async def remove(self, entry: StoredDocument[BackupPolicy]) -> None:
        """Delete a policy if it has not changed since it was read."""
        await super().remove(entry)
        self.changed.notify()
