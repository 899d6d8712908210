"""`make lint` detects protocol changes that would break generated clients or older daemons."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from dev.harness.paths import ROOT
from dev.harness.protocol import PROTO_ROOT

BASELINE = ROOT / "tests" / "compat" / "upgrade" / "protocol.binpb"


def test_buf_breaking_fails_on_a_renamed_method(tmp_path: Path) -> None:
    protocol = shutil.copytree(PROTO_ROOT, tmp_path / "proto")
    renamed = {"v1/backups.proto": "Create", "internal/v1/checkpoints.proto": "TakeSnapshot"}
    for name, method in renamed.items():
        path = protocol / "quiesce" / name
        path.write_text(path.read_text().replace(f"rpc {method}(", "rpc Renamed("))
    command = [str(Path(sys.executable).with_name("buf")), "breaking", f"--against={BASELINE}", "--error-format=json"]
    result = subprocess.run(command, cwd=protocol, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode != 0
    findings = {(finding["type"], finding["path"]) for finding in map(json.loads, result.stdout.splitlines())}
    assert findings == {("RPC_NO_DELETE", f"quiesce/{name}") for name in renamed}, result.stderr
