"""Generates quiesce/v1, the table of methods and the models from proto/. With --check, only compares them."""

import filecmp
import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

from dev.harness.paths import ROOT
from dev.scripts.generate_models import format_models

PROTOS = sorted((ROOT / "proto" / "quiesce" / "v1").glob("*.proto"))
METHODS = "quiesce/rpc/methods_pb2.py"
MODELS = "quiesce/models.py"


def format_methods(descriptors: FileDescriptorSet) -> str:
    """Return a module with a class for each service, and an RpcMethod for each of its methods."""
    modules = {file.name: f"{Path(file.name).stem}_pb2" for file in descriptors.file}
    classes = {
        f".{file.package}.{message.name}": f"{modules[file.name]}.{message.name}"
        for file in descriptors.file
        for message in file.message_type
    }
    services, imported = "", set()
    for file in descriptors.file:
        for service in file.service:
            services += f"\n\nclass {service.name}:\n"
            for method in service.method:
                request, response = classes[method.input_type], classes[method.output_type]
                services += f'    {method.name} = RpcMethod("{service.name}.{method.name}", {request}, {response})\n'
                imported |= {modules[file.name], request.partition(".")[0], response.partition(".")[0]}
    return (
        '"""The methods of all services, generated from proto/. Do not edit."""\n\n'
        "from quiesce.rpc.method import RpcMethod\n"
        + "".join(f"from quiesce.v1 import {module}\n" for module in sorted(imported))
        + services
    )


def generate(destination: Path) -> None:
    descriptors_path = destination / "descriptors.binpb"
    subprocess.run(
        [
            sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}",
            f"--python_out={destination}", f"--grpc_python_out={destination}",
            f"--mypy_out=quiet:{destination}", f"--mypy_grpc_out=quiet:{destination}",
            f"--descriptor_set_out={descriptors_path}", "--include_imports", "--include_source_info", *map(str, PROTOS),
        ],
        check=True,
        env={"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"},
    )  # fmt: skip
    descriptors = FileDescriptorSet.FromString(descriptors_path.read_bytes())
    descriptors_path.unlink()
    (destination / METHODS).parent.mkdir(exist_ok=True)
    (destination / METHODS).write_text(format_methods(descriptors))
    (destination / MODELS).write_text(format_models(descriptors))
    (destination / "quiesce" / "v1" / "__init__.py").write_text(
        '"""Messages and services of the package quiesce.v1, generated from proto/."""\n'
    )


def main() -> int:
    if sys.argv[1:] != ["--check"]:
        generate(ROOT / "client")
        return 0
    with tempfile.TemporaryDirectory() as directory:
        generate(Path(directory))
        names = sorted(str(path.relative_to(directory)) for path in Path(directory).rglob("*.py*"))
        _, different, missing = filecmp.cmpfiles(directory, ROOT / "client", names, shallow=False)
    if different or missing:
        print(f"Generated files are stale: {', '.join(different + missing)}; run `make generate`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
