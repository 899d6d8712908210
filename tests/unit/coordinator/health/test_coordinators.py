"""Which coordinators the status lists."""

from quiesce_coordinator.health.coordinators import CoordinatorRegistry
from tests.support.cluster import InProcessCluster


async def test_stopped_coordinator_is_forgotten_as_soon_as_it_is_replaced() -> None:
    async with InProcessCluster().connect() as client:
        observer, old, new = (
            CoordinatorRegistry(
                client, holder=name, address=name, is_leader=lambda: False, lacks_alarm=False, min_lock_days={}
            )
            for name in ("observer", "old", "new")
        )

        async def list_addresses() -> set[str]:
            await observer.renew()
            return {status.address for status in observer.list_coordinators()}

        await observer.renew()
        await old.renew()
        await old.report_stop()
        assert await list_addresses() == {"observer", "old"}
        await new.renew()
        assert await list_addresses() == {"observer", "new"}
