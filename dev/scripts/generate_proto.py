"""Generates the protobuf modules, the method tables and the models from proto/. With --check, only compares them."""

import filecmp
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from dev.harness.paths import ROOT
from dev.harness.protocol import INTERNAL_PACKAGE, PROTO_ROOT, PROTOS, PUBLIC_PACKAGE
from dev.scripts.generate_models import format_models

METHOD_TABLES = {PUBLIC_PACKAGE: "quiesce/rpc/methods_pb2.py", INTERNAL_PACKAGE: "quiesce/internal/methods_pb2.py"}
MODELS = "quiesce/models.py"


def format_methods(descriptors: FileDescriptorSet, package: str) -> str:
    """Return a module with a class for each service of a package, and an RpcMethod for each of its methods."""
    file_by_type = {
        f".{file.package}.{message.name}": file for file in descriptors.file for message in file.message_type
    }
    imports = set()

    def add_import(file: FileDescriptorProto) -> str:
        module = f"{Path(file.name).stem}_pb2"
        imports.add(f"from {file.package} import {module}\n")
        return module

    def format_class(type_name: str) -> str:
        return f"{add_import(file_by_type[type_name])}.{type_name.rpartition('.')[2]}"

    services = ""
    for file in descriptors.file:
        if file.package != package:
            continue
        for service in file.service:
            add_import(file)
            services += f"\n\nclass {service.name}:\n"
            for method in service.method:
                classes = f"{format_class(method.input_type)}, {format_class(method.output_type)}"
                services += f'    {method.name} = RpcMethod("{package}.{service.name}.{method.name}", {classes})\n'
    return (
        f'"""The methods of the package {package}, generated from proto/. Do not edit."""\n\n'
        "from quiesce.rpc.method import RpcMethod\n" + "".join(sorted(imports)) + services
    )


def generate(destination: Path) -> None:
    descriptors_path = destination / "descriptors.binpb"
    subprocess.run(
        [
            sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO_ROOT}",
            f"--python_out={destination}", f"--grpc_python_out={destination}",
            f"--mypy_out=quiet:{destination}", f"--mypy_grpc_out=quiet:{destination}",
            f"--descriptor_set_out={descriptors_path}", "--include_imports", "--include_source_info", *map(str, PROTOS),
        ],
        check=True,
        env={"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"},
    )  # fmt: skip
    descriptors = FileDescriptorSet.FromString(descriptors_path.read_bytes())
    descriptors_path.unlink()
    (destination / MODELS).write_text(format_models(descriptors))
    for package, table in METHOD_TABLES.items():
        (destination / table).parent.mkdir(exist_ok=True)
        (destination / table).write_text(format_methods(descriptors, package))
        destination.joinpath(*package.split("."), "__init__.py").write_text(
            f'"""Messages and services of the package {package}, generated from proto/."""\n'
        )


def main() -> int:
    client = ROOT / "client"
    with tempfile.TemporaryDirectory() as directory:
        generate(Path(directory))
        names = {str(path.relative_to(directory)) for path in Path(directory).rglob("*.py*")}
        # The modules of a renamed or deleted proto file.
        obsolete = {str(path.relative_to(client)) for path in client.glob("quiesce/**/v1/*.py*")} - names
        if sys.argv[1:] != ["--check"]:
            shutil.copytree(Path(directory) / "quiesce", client / "quiesce", dirs_exist_ok=True)
            for name in obsolete:
                (client / name).unlink()
            return 0
        _, different, missing = filecmp.cmpfiles(directory, client, names, shallow=False)
    if stale := sorted([*different, *missing, *obsolete]):
        print(f"Generated files are stale: {', '.join(stale)}; run `make generate`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
