"""The client for restore points, which are named positions in the archive of continuous backup."""

import builtins
import uuid

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.rpc import methods_pb2 as rpc


class AsyncRestorePoints(ServiceClient):
    """Creates and lists restore points. Available as `AsyncCoordinator.restore_points`."""

    async def create(self, name: str | None = None, *, request_id: str = "") -> models.RestorePoint:
        """Name the current state, or wait until it is archived. This requires continuous backup.

        When the call returns, the policy's repository can restore every write that was acknowledged before the call,
        even if the cluster is lost. Copies of the repository receive these writes later.

        Args:
            name: the name of a new restore point, which requires the `backup` right. You can pass it as `at` to other
                methods, for as long as the recovery window covers it. Without a name, the call stores nothing and
                requires only the `write` right. It waits for the regular upload, which happens every two seconds.
            request_id: an idempotency key. A call that repeats it returns the restore point of the first call, even if
                that call came from an earlier run of your program (default: a new key).

        Returns:
            The restore point, with `name`, `position`, `time` and `retention`. Without a name, `position` is a
            restorable position that includes your writes.

        Raises:
            NameInUse, TooManyRestorePoints, InvalidRequest: the name was refused.
            NoContinuousBackup: no policy uses continuous backup, or that policy is paused.
            PositionNotRestorable: there is no base snapshot yet, or the archive has a gap after the last one.
            NotArchivedInTime: the client's timeout expired, for example because the repository is unreachable. The
                restore point may still be created later.

        Example:
            >>> coordinator.restore_points.create("before-v1.4.2").name
            'before-v1.4.2'
            >>> _ = coordinator.restore_points.create()  # the latest writes now survive the loss of the cluster
        """
        if name is None:
            return models.RestorePoint.from_proto(await self._call(rpc.RestorePoints.Wait()))
        call = rpc.RestorePoints.Create(name=name, request_id=request_id or uuid.uuid4().hex)
        return models.RestorePoint.from_proto(await self._call(call))

    async def list(self, repository: str = "", *, source_cluster: str = "") -> builtins.list[models.RestorePoint]:
        """Return the restore points that a repository can restore, oldest first.

        Args:
            repository: the repository to search (default: the main repository).
            source_cluster: the name or id of another cluster (default: this cluster and its ancestors).

        Returns:
            The restore points, each with `name`, `position`, `time` and `user`.

        Raises:
            UnknownRepository, RepositoryUnusable: the repository cannot be read.

        Example:
            >>> _ = coordinator.restore_points.create("before-v1.5.0")
            >>> coordinator.restore_points.list()[-1].name
            'before-v1.5.0'
        """
        call = rpc.RestorePoints.List(repository=repository, source_cluster=source_cluster)
        pages = await fetch_pages(self._call, call)
        return [models.RestorePoint.from_proto(point) for page in pages for point in page.restore_points]
