"""Reads the metrics of a daemon, and checks that the files in deploy/ use no others."""

import json
import math
import re
import urllib.request
from collections.abc import Iterable, Iterator
from pathlib import Path

from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families
from ruamel.yaml import YAML

# Prometheus adds these labels to each time series.
_OF_PROMETHEUS = {"instance", "job", "namespace", "cluster"}
# The scrape itself holds a connection. The slot of a cancelled write is released only when the next write arrives.
_POOLS_USED_WITHOUT_CALLS = ("metrics_connections", "proposal_bytes")


def scrape(address: str, timeout_s: float = 10) -> dict[str, dict[str, float]]:
    """Return the values by metric, and by the value of its label ("" where it has none)."""
    found: dict[str, dict[str, float]] = {}
    for family in _families(address, timeout_s):
        for sample in family.samples:
            found.setdefault(sample.name.removeprefix("quiesce_"), {})[",".join(sample.labels.values())] = sample.value
    return found


def value(address: str, name: str, label: str = "") -> float:
    """Return one value; not a number if it is not shown, or if the daemon does not answer now."""
    try:
        return scrape(address).get(name, {}).get(label, math.nan)
    except OSError:
        return math.nan


def _families(address: str, timeout_s: float = 10) -> Iterable[Metric]:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=timeout_s) as answer:
        return text_string_to_metric_families(answer.read().decode())


def exported(addresses: Iterable[str]) -> dict[str, set[str]]:
    """Return the metrics of daemons that have a value now, with the names of their labels."""
    samples = [sample for address in addresses for family in _families(address) for sample in family.samples]
    return {sample.name: set(sample.labels) for sample in samples}


def dashboard_queries(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the expression of each query in a Grafana dashboard, and the text with which its lines are labelled."""
    for panel in json.loads(path.read_text())["panels"]:
        for target in panel.get("targets", []):
            # Values such as Grafana inserts.
            yield target["expr"].replace("$job", ".*").replace("$__rate_interval", "5m"), target["legendFormat"]


def rule_expressions(path: Path) -> list[str]:
    """Return the expressions in a file with alert rules."""
    return [rule["expr"] for group in YAML(typ="safe").load(path)["groups"] for rule in group["rules"]]


def unknown_names(expression: str, known: dict[str, set[str]], legend: str = "") -> list[str]:
    """Return the metrics in an expression that are not in `known`, and the labels that its metrics do not have."""
    used = re.findall(r"(quiesce_\w+)(?:{(.*?)})?", expression)
    labels = _OF_PROMETHEUS.union(*(known.get(name, set()) for name, _ in used))
    unknown = [name for name, _ in used if name not in known]
    for name, selector in used:
        unknown += (
            set(re.findall(r"(\w+)\s*[=!]", re.sub(r'".*?"', "", selector))) - _OF_PROMETHEUS - known.get(name, set())
        )
    grouped = [name for names in re.findall(r"by \((.*?)\)", expression) for name in names.split(", ")]
    return [*unknown, *({*grouped, *re.findall(r"{{(\w+)}}", legend)} - labels)]


def read_pool_usage(address: str) -> dict[str, float]:
    """Return the amounts that the calls of clients hold, by pool. Pools that they do not use are left out."""
    usage: dict[str, float] = {}
    for labels, amount in scrape(address)["admission_used"].items():
        caller_class, pool = labels.split(",")
        if amount and caller_class != "daemon" and pool not in _POOLS_USED_WITHOUT_CALLS:
            usage[pool] = usage.get(pool, 0) + amount
    return usage
