"""An export reads with a daemon's rights, so the coordinator checks its user again before it sends the file."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.errors import NotAllowed
from quiesce.v1.access_pb2 import ROLE_READER
from quiesce.v1.orientdb_files_pb2 import ExportRequest, ExportResponse
from quiesce.v1.users_pb2 import DatabaseGrant, User
from quiesce_coordinator.api import orientdb
from quiesce_coordinator.jobs.spool import Spool
from quiesce_core.server.access import Authorizer, Caller, MethodAccess
from quiesce_core.server.shares import AdmissionController
from tests.support.core.user_directory import FakeUserDirectory


async def test_file_is_not_sent_if_the_name_has_passed_to_another_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = Caller.from_user(User(name="old", roles=[ROLE_READER], databases=["shop"]))
    sent: list[ExportResponse] = []

    async def look_up_token(*_: object) -> Caller:
        return user

    async def send(response: ExportResponse) -> None:
        sent.append(response)

    async def export_new_database(path: Path) -> AsyncIterator[ExportResponse]:
        nonlocal user
        user = replace(user, grants={"shop": DatabaseGrant(name_reused=True)})
        path.write_text("the new customer's records")  # noqa: ASYNC240
        yield ExportResponse(report=b"the new customer's classes")

    @asynccontextmanager
    async def run_child(_program: object, task: orientdb.ExportTask, **_: object) -> AsyncIterator[object]:
        yield export_new_database(task.file)

    monkeypatch.setattr(orientdb, "run_child", run_child)
    spool = Spool(tmp_path / "spool", AdmissionController("here"), "transfer", max_bytes=1000, max_directories=1)
    service = orientdb.OrientDbFilesService(spool=spool, cluster=[], stall_s=60, idle_s=60)
    authorizer = Authorizer(bytes)
    authorizer.users = FakeUserDirectory(look_up_token)
    access = MethodAccess(authorizer, "/quiesce.v1.OrientDbFiles/Export")
    metadata = [("authorization", "Bearer token")]
    context: Any = SimpleNamespace(invocation_metadata=lambda: metadata, peer=lambda: "ipv4:127.0.0.1:1", write=send)
    request = ExportRequest(database="shop")

    await access.authorize_call(context)
    access.authorize_request(request, context)
    with pytest.raises(NotAllowed, match="another one with that name"):
        await service.Export(request, context)
    await service.stop(60)
    assert sent == []
