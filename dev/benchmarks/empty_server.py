"""The floor of grpcio: a server that answers Get and Write without any work.

Usage: `python -m dev.benchmarks.empty_server PORT`.

It has the event loop of a node. No single process on grpcio answers these calls faster.
"""

from __future__ import annotations

import sys
from typing import Any

import grpc
import uvloop
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer

from dev.benchmarks.records import RECORD_BYTES
from quiesce.v1.records_pb2 import GetRequest, GetResponse, Record, WriteRequest, WriteResponse

_SERVICE = "quiesce.v1.Records"


def _build_handler(request_type: Any, response: GetResponse | WriteResponse) -> Any:
    async def answer(request: object, context: object) -> object:
        return response

    return grpc.unary_unary_rpc_method_handler(answer, request_type.FromString, type(response).SerializeToString)


async def serve(port: int) -> None:
    handlers = {
        "Get": _build_handler(GetRequest, GetResponse(index=1, records=[Record(body=b"x" * RECORD_BYTES)])),
        "Write": _build_handler(WriteRequest, WriteResponse(index=1, written=[Record(cluster=1)])),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(_SERVICE, handlers)])
    # The generator watches the health of each server that it reads from.
    health_service = HealthServicer()
    await health_service.set(_SERVICE, health_pb2.HealthCheckResponse.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(health_service, server)
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])))
