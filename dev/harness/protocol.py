"""Lists the whole protocol, public and internal, for the tests and documents that must cover all of it."""

from importlib import import_module

from google.protobuf.descriptor import FileDescriptor, ServiceDescriptor

from dev.harness.paths import ROOT

PUBLIC_PACKAGE = "quiesce.v1"
INTERNAL_PACKAGE = "quiesce.internal.v1"
PROTO_ROOT = ROOT / "proto"
PROTOS = sorted(PROTO_ROOT.rglob("*.proto"))


def list_proto_files() -> list[FileDescriptor]:
    """Import the generated module of each proto file, and return its descriptor."""
    names = (".".join(path.relative_to(PROTO_ROOT).with_suffix("").parts) for path in PROTOS)
    return [import_module(f"{name}_pb2").DESCRIPTOR for name in names]


def list_services() -> list[ServiceDescriptor]:
    """Return the services of both packages."""
    return [service for file in list_proto_files() for service in file.services_by_name.values()]


def list_methods(package: str | None = None) -> list[str]:
    """Return the methods of one package, or of both, in the form `/package.Service/Method`."""
    services = (service for service in list_services() if package in (None, service.file.package))
    return sorted(f"/{service.full_name}/{method.name}" for service in services for method in service.methods)
