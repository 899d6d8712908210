"""The statistics of the benchmarks, and the page that shows their results."""

import json
import math
from dataclasses import replace
from pathlib import Path
from random import Random
from xml.etree import ElementTree as ET

import pytest

from dev.benchmarks import page
from dev.benchmarks.cases import CASES
from dev.benchmarks.cycles import Recording, Window, add_p99_ratios
from dev.benchmarks.drain_plot import draw_drain
from dev.benchmarks.estimates import (
    Estimate,
    Verdict,
    compute_pooled_p99,
    estimate_p99_ratio,
    estimate_ratio,
    find_slowest,
    is_within_noise,
    judge,
)
from dev.benchmarks.load import Request
from dev.benchmarks.measure import Findings, measure_processor_shares, read_processor_ticks
from dev.benchmarks.plot import draw_goals
from dev.benchmarks.records import RECORD_BYTES, body, choose_changes
from dev.benchmarks.summary import Row, render_summary

FOLDER = page.FOLDER


def render_rows(rows, samples, ratios=None, busy=0.0, steal=0.0) -> str:
    """Return the table of one case, whose result was stored as JSON."""
    result = {"sizes": {}, "noise": [{"busy": busy}], "steal": steal, "samples": samples, "ratios": ratios or {}}
    case = replace(CASES[0], rows=rows)
    return render_summary([case], {case.name: json.loads(json.dumps(result))})


def contains(estimate: Estimate, value: float) -> bool:
    assert estimate.interval
    return estimate.interval[0] <= value <= estimate.interval[1]


def test_ratio_has_students_interval() -> None:
    # The logarithms are 0, 1 and 2: mean 1, standard deviation 1.
    value, interval = estimate_ratio([5, 7 * math.e, 2 * math.e**2], [5, 7, 2])
    assert value == pytest.approx(math.e)
    assert interval == pytest.approx((math.exp(1 - 2.4843), math.exp(1 + 2.4843)), rel=1e-3)


def test_too_few_samples_give_no_interval_and_no_verdict() -> None:
    for estimate in (estimate_ratio([6], [3]), estimate_p99_ratio([[6]] * 7, [[3]] * 7)):
        assert estimate == (pytest.approx(2), None)
        assert judge(estimate, 1) is Verdict.UNDECIDED


@pytest.mark.parametrize("rounds", [2, 5, 11])
def test_interval_covers_the_true_ratio_in_95_of_100_runs(rounds: int) -> None:
    random = Random(rounds)
    covered = 0
    for _ in range(500):
        machine = [random.lognormvariate(0, 1) for _ in range(rounds)]
        ours = [1.5 * speed * random.lognormvariate(0, 0.1) for speed in machine]
        covered += contains(estimate_ratio(ours, machine), 1.5)
    assert 460 <= covered <= 490


def test_p99_pools_the_blocks() -> None:
    assert compute_pooled_p99([range(1, 151), [], range(151, 201)]) == 198
    # The median of the blocks' own p99 would be 1.
    assert compute_pooled_p99([[1] * 100] * 9 + [[1] * 80 + [50] * 20]) == 50


def test_one_pause_is_one_observation() -> None:
    """A pause in one of eight backups delays many requests. Taken as independent, they would prove an effect."""
    quiet = [[1.0] * 100] * 8
    paused = [[9.0] * 40 + [1.0] * 60, *quiet[1:]]
    estimate = estimate_p99_ratio(paused, quiet, 200)
    assert estimate == (9, (1, 9))
    single_requests = [[[latency] for block in blocks for latency in block] for blocks in (paused, quiet)]
    assert estimate_p99_ratio(single_requests[0], single_requests[1], 40) == (9, (9, 9))


def test_slowest_request_misses_its_goal_only_if_it_recurs() -> None:
    quiet = [[1.0] * 100] * 12
    stalled = [*[1.0] * 99, 9.0]
    once, always = (
        estimate_p99_ratio(blocks, quiet, 200, summarize_numerators=find_slowest)
        for blocks in ([stalled, *quiet[1:]], [stalled] * 12)
    )
    assert once == (9, (1, 9))
    assert always == (9, (9, 9))


def test_p99_interval_shows_an_effect_in_every_backup() -> None:
    random = Random(1)
    quiet, slow = ([[mean * random.uniform(0, 2) for _ in range(100)] for _ in range(8)] for mean in (1, 1.5))
    estimate = estimate_p99_ratio(slow, quiet, 200)
    assert contains(estimate, 1.5)
    assert judge(estimate.invert(), 1 / 1.15) is Verdict.MISSED


@pytest.mark.parametrize(("goal", "verdict"), [(0.5, Verdict.MET), (1.1, Verdict.UNDECIDED), (4, Verdict.MISSED)])
def test_verdict_needs_the_whole_interval(goal: float, verdict: Verdict) -> None:
    assert judge(Estimate(2, (1, 3)), goal) is verdict


@pytest.mark.parametrize(("effect", "is_noise"), [(1.2, True), (0.85, True), (1.3, False), (0.7, False)])
def test_noise_of_the_control_counts_in_both_directions(effect: float, is_noise: bool) -> None:
    assert is_within_noise(Estimate(effect, None), Estimate(0.9, (0.8, 1.05))) is is_noise


def test_request_belongs_to_the_window_in_which_it_was_due() -> None:
    findings = Findings()
    requests = [Request(0.5, 0.002, True), Request(1.9, 5, False), Request(2.5, 9, True)]
    recording = Recording({"baseline": [Window(0, 1)], "backup": [Window(1, 2)]}, {"reads": requests})
    add_p99_ratios(findings, "etcd", recording)
    assert findings.ratios == {
        "etcd reads backup p99_ms / etcd reads baseline p99_ms": (2500, None),
        "etcd reads backup longest_ms / etcd reads baseline p99_ms": (2500, None),
    }
    assert findings.samples["etcd reads backup failed"] == [1]


def test_drain_plot_has_a_linear_scale_and_needs_no_etcd() -> None:
    samples = {"cpu quiesce backup_s": [4]}
    for operation, baseline_ms, backup_ms in (("reads", 10, 20), ("writes", 20, 40)):
        samples[f"cpu quiesce {operation} baseline p99_ms"] = [baseline_ms]
        samples[f"cpu quiesce {operation} backup p99_ms"] = [backup_ms]
    result = {"noise": [], "steal": 0, "sizes": {"drain_records": 10}, "samples": samples}
    plot = ET.fromstring(draw_drain(result))  # noqa: S314 - our own text
    _duration, reads, writes = (int(bar.attrib["width"]) for bar in plot.findall("*[@class='backup']"))
    assert writes == 2 * reads
    assert [text for text in plot.itertext() if text.endswith(" ms")] == ["20 ms", "10 ms", "40 ms", "20 ms"]


def test_changes_are_scattered_and_have_new_texts() -> None:
    changes = choose_changes(10_000, 0.01, Random(1))
    assert len(changes) == 100
    assert len({number // 1024 for number in changes}) == 10
    assert {len(changed) for changed in changes.values()} == {RECORD_BYTES}
    assert not any(changed[40:100] in body(number) for number, changed in changes.items())


def test_ratio_above_one_is_better_for_costs_and_for_rates() -> None:
    double = [2, 2.02, 1.98]
    single = [1, 1, 1]
    samples = {"our_s": double, "their_s": single, "our rate": double, "their rate": single, "noisy_s": [0.5, 1, 2]}
    rows = [
        Row("Time", "our_s", "their_s", "peer", 1.5),
        Row("Rate", "our rate", "their rate", "peer", 1.5, is_rate=True),
        Row("Noise", "noisy_s", "their_s", "peer", 1.5),
        Row("Gap", "our_s", "missing_s", "peer", 1.5),
    ]
    text = render_rows(rows, samples)
    assert "Of 4 goals: 1 met, 1 missed, 1 not decided, 1 not measured" in text
    assert "| Time | 2 s | peer: 1 s | **0.50** (0.49 to 0.51) | 1.50 | **missed** |" in text
    assert "| Rate | 2/s | peer: 1/s | **2.00** (1.95 to 2.05) | 1.50 | met |" in text
    assert "| Gap |  | peer |  | 1.50 | not measured |" in text


def test_row_without_a_comparison_shows_only_the_median() -> None:
    text = render_rows([Row("Time", "our_s"), Row("Gap", "missing_s")], {"our_s": [1, 2, 9]})
    assert "| Time | 2 s |  |  |  |  |" in text
    assert "| Gap |  |  |  |  | not measured |" in text


@pytest.mark.parametrize(("busy", "steal", "is_marked"), [(0.02, 0.01, False), (0.5, 0, True), (0, 0.08, True)])
def test_disturbed_run_is_marked(busy: float, steal: float, is_marked: bool) -> None:
    assert ("disturbed run" in render_rows([], {}, busy=busy, steal=steal)) is is_marked


def test_steal_time_is_counted_apart_from_work(tmp_path: Path) -> None:
    stat = tmp_path / "stat"
    stat.write_text("cpu  100 100 100 100 100 100 100 100 0 0\n")
    before = read_processor_ticks(stat)
    stat.write_text("cpu  120 101 105 140 110 102 102 120 7 0\n")
    assert measure_processor_shares(before, stat) == (0.3, 0.2)


@pytest.mark.parametrize(("control_high", "is_said"), [(1.1, False), (1.5, True)])
def test_summary_says_if_the_control_is_as_noisy_as_the_effect(control_high: float, is_said: bool) -> None:
    ratios = {
        "backup_ms / baseline_ms": Estimate(1.4, (1.25, 2)),
        "control_ms / baseline_ms": Estimate(1.0, (0.95, control_high)),
    }
    row = Row("p99", "backup_ms", "baseline_ms", "no backup", 1 / 1.15, control="control_ms")
    text = render_rows([row], {"backup_ms": [7], "baseline_ms": [5]}, ratios)
    assert "**0.71** (0.50 to 0.80) | 0.87 | **missed**" in text
    assert ("within the noise" in text) is is_said


def test_page_shows_the_stored_results() -> None:
    results = page.read_results(FOLDER)
    text = (FOLDER / page.PAGE_NAME).read_text()
    assert page.render_page(results) == text, "run: .venv/bin/python -m dev.benchmarks.page"
    assert (FOLDER / page.PLOT_NAME).read_text() == draw_goals(CASES, results)
    assert (FOLDER / page.DRAIN_PLOT_NAME).read_text() == draw_drain(results["drain"])
    assert page.render_page({}) != text
