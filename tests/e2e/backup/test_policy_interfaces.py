"""The command, a policy file, the Python client and plain gRPC accept and refuse the same generated policies."""

import contextlib
import io
import random
from collections.abc import Callable, Iterator
from functools import reduce
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
import yaml
from google.protobuf import json_format

from dev.harness.cluster import Cluster, open_blocking_channel
from quiesce import Coordinator
from quiesce.client.coordinator.policies import SETTING_PATHS
from quiesce.errors import QuiesceError
from quiesce.v1.policies_pb2 import CreatePolicyRequest, PolicySpec
from quiesce.v1.policies_pb2_grpc import PoliciesStub
from quiesce_cli.terminal.main import run
from tests.support.e2e.grpcurl import create_token
from tests.support.sampling import EXHAUSTIVE

POLICY_COUNT = 400 if EXHAUSTIVE else 50
_NAME = "generated"


class Value(NamedTuple):
    """One value of a setting, as the command and a file, Python, and the protocol write it."""

    text: Any
    python: Any
    protocol: Any


def make_plain(*values: Any) -> list[Value]:
    return [Value(value, value, value) for value in values]


def make_durations(*seconds: int) -> list[Value]:
    return [Value(f"{value}s", value, 1_000 * value) for value in seconds]


def make_words(prefix: str, *words: str) -> list[Value]:
    """Return the words of an enum, and a word that it does not have."""
    values = [Value(word, word, f"{prefix}_{word.upper().replace('-', '_')}") for word in words]
    return [*values, Value("sometimes", "sometimes", 17)]


def make_assertion(database: str, query: str) -> Value:
    message = {"database": database, "query": query}
    return Value([message], [(database, query)], [message])


DAY_S = 86_400
_CRONS = make_plain("30 2 29 2 *", "@yearly", "0 0 1 1 *", "at noon", "0 0 31 2 *")
_INTERVALS = make_durations(300 * DAY_S, 200 * DAY_S, 100 * DAY_S, 59, 10**11)
_COUNTS = make_plain(0, 1, 7, 999_999_999, 10**9)
_PERIODS = make_durations(0, 180, 7 * DAY_S, 10**11)
# For each setting, valid values and values on both sides of its limits.
VALUES: dict[str, list[Value]] = {
    "cron": _CRONS,
    "every": _INTERVALS,
    "zone": make_plain("UTC", "Europe/Berlin", "Mars/Base"),
    **dict.fromkeys(("keep_last", "keep_hourly", "keep_daily", "keep_weekly", "keep_monthly", "keep_yearly"), _COUNTS),
    "keep_at_least": _COUNTS,
    "keep_within": _PERIODS,
    "max_loss_percent": make_plain(0, 1, 100, 101),
    "continuous": _PERIODS,
    "databases": make_plain(["shop"], ["shop", "crm"], ["shop", "shop"], ["missing"], ["system"]),
    "repository": make_plain("default", "offsite", "missing"),
    "copy_to": make_plain(["offsite"], ["default"], ["offsite", "offsite"], ["missing"]),
    "drill_cron": _CRONS,
    "drill_every": _INTERVALS,
    "assertions": [
        make_assertion("shop", "SELECT true"),
        make_assertion("crm", "SELECT count(*) > 0 FROM Lead"),
        make_assertion("shop", "DELETE FROM Person"),
        make_assertion("shop", "SELEKT"),
        make_assertion("missing", "SELECT true"),
    ],
    "jitter": make_durations(0, DAY_S, DAY_S + 1),
    "overlap": make_words("OVERLAP", "skip", "wait", "cancel"),
    "missed": make_words("MISSED", "run-once", "skip"),
    "retries": make_plain(0, 20, 21),
    "retry_pause": make_durations(1, DAY_S, DAY_S + 1),
    "rate_limit": [
        Value("0", 0, 0),
        Value("50M", 50_000_000, 50_000_000),
        Value("1MiB/s", 1 << 20, 1 << 20),
        Value("10000000T", 10**19, 10**19),
    ],
    "drain": make_words("DRAIN", "auto", "always", "never"),
    "lease": make_durations(2, 3, DAY_S, 2 * DAY_S),
}
Settings = dict[str, Value]


def generate_settings(generator: random.Random) -> Settings:
    """Return a schedule and a few other settings. The protocol cannot express a cron expression with an interval."""
    excluded = {generator.choice(("cron", "every")), generator.choice(("drill_cron", "drill_every"))}
    names = [name for name in VALUES if name not in excluded]
    chosen = generator.sample(names, generator.randrange(5))
    settings = {name: generator.choice(VALUES[name]) for name in chosen}
    if generator.random() < 0.95:
        timing = "every" if "cron" in excluded else "cron"
        settings.setdefault(timing, VALUES[timing][0])
    return settings


def nest_fields(values_by_path: dict[str, Any]) -> dict[str, Any]:
    document: dict[str, Any] = {"name": _NAME}
    for path, value in values_by_path.items():
        *parents, key = path.split(".")
        reduce(lambda parent, name: parent.setdefault(name, {}), parents, document)[key] = value
    return document


class Interfaces:
    """Each `create_` method tries to create the policy, and returns whether it was accepted."""

    def __init__(self, cluster: Cluster, coordinator: Coordinator, stub: PoliciesStub, file: Path) -> None:
        self._cluster = cluster
        self._coordinator = coordinator
        self._stub = stub
        self._file = file
        self._token = create_token(cluster, "plain", "admin")

    def run_command(self, *arguments: str) -> bool:
        code = run(["policies", *arguments, "--coordinator", self._cluster.coordinator_address])
        assert code != QuiesceError.exit_code, "an internal error"
        return code == 0

    def create_with_command(self, settings: Settings) -> bool:
        arguments = []
        for name, value in settings.items():
            option = {"databases": "database", "assertions": "assert"}.get(name, name.replace("_", "-"))
            for item in value.text if isinstance(value.text, list) else [value.text]:
                arguments += [f"--{option}", ":".join(item.values()) if isinstance(item, dict) else str(item)]
        return self.run_command("create", _NAME, *arguments)

    def create_with_file(self, settings: Settings) -> bool:
        policy = nest_fields({SETTING_PATHS[name].removesuffix("_ms"): value.text for name, value in settings.items()})
        self._file.write_text(yaml.safe_dump({"policies": [policy]}))
        return self.run_command("apply", "-f", str(self._file))

    def create_with_python(self, settings: Settings) -> bool:
        try:
            self._coordinator.policies.create(_NAME, **{name: value.python for name, value in settings.items()})
        except QuiesceError as error:
            assert type(error) is not QuiesceError, error  # noqa: PT017 - a refusal is one of two correct results
            return False
        return True

    def create_with_grpc(self, settings: Settings) -> bool:
        fields = nest_fields({SETTING_PATHS[name]: value.protocol for name, value in settings.items()})
        request = CreatePolicyRequest(spec=json_format.ParseDict(fields, PolicySpec()))
        metadata = (("authorization", f"Bearer {self._token}"),)
        try:
            self._stub.Create(request, metadata=metadata, timeout=60)
        except grpc.RpcError as error:
            assert error.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND), error  # noqa: PT017
            return False
        return True

    def apply_printed_policies(self) -> str:
        """Apply what `quiesce policies --output yaml` prints, and return the output of that."""
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            assert self.run_command("list", "--output", "yaml")
        self._file.write_text(printed.getvalue())
        with contextlib.redirect_stdout(io.StringIO()) as result:
            assert self.run_command("apply", "-f", str(self._file))
        return result.getvalue()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), size=1, repositories=["offsite"]) as running:
        with running.client() as client:
            for name in ("shop", "crm"):
                client.create_database(name)
        yield running


def test_every_setting_has_generated_values() -> None:
    assert VALUES.keys() == SETTING_PATHS.keys()


@pytest.mark.long
def test_all_interfaces_agree_and_each_accepted_policy_gives_a_valid_request(cluster: Cluster, tmp_path: Path) -> None:
    generator = random.Random(86)
    accepted_count = 0
    with (
        Coordinator(cluster.coordinator_address, **cluster.credentials) as coordinator,
        open_blocking_channel(cluster.coordinator_address) as channel,
    ):
        interfaces = Interfaces(cluster, coordinator, PoliciesStub(channel), tmp_path / "policies.yaml")

        def try_interface(create: Callable[[Settings], bool], settings: Settings) -> PolicySpec | None:
            if not create(settings):
                assert coordinator.policies.list() == []
                return None
            spec = coordinator.policies.get(_NAME).proto.spec
            if create == interfaces.create_with_grpc:
                # A single node cannot be drained, so that option is replaced.
                assert coordinator.backups.preview(policy=_NAME, drain="auto")
                assert "unchanged" in interfaces.apply_printed_policies()
            coordinator.policies.delete(_NAME, confirm=True)
            return spec

        ways = (interfaces.create_with_command, interfaces.create_with_file, interfaces.create_with_python)
        for _ in range(POLICY_COUNT):
            settings = generate_settings(generator)
            expected = try_interface(interfaces.create_with_grpc, settings)
            for create in ways:
                assert try_interface(create, settings) == expected, f"{create.__name__}: {settings}"
            accepted_count += expected is not None
    assert POLICY_COUNT // 4 < accepted_count < 3 * POLICY_COUNT // 4
