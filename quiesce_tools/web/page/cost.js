// What did the last backup cost my clients?

import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import {
  Headline, Message, StatusIcon, TableHead, Time, formatDuration, formatNumber, getServerTime, usePolling,
} from "./common.js";

// The steps in which a replica is out of service. The others take milliseconds.
const DRAINED_STEPS = new Set(["drain", "propose", "checkpoint", "snapshot"]);
const ICON_BY_STATE = { running: "running", succeeded: "verified", failed: "failed", cancelled: "deleted" };
// Pixels left of the chart, for its scale.
const Y_AXIS_WIDTH = 64;

/** The steps of a job with their beginnings and ends. An event is written when its step ends, or during the step. */
function buildSteps(job, endMs) {
  const steps = [];
  const extendStep = (step, end) => {
    if (steps.at(-1)?.step === step) steps.at(-1).end = end;
    else steps.push({ step, start: steps.at(-1)?.end ?? job.started_ms, end });
  };
  for (const { step, at_ms } of job.events) extendStep(step, at_ms);
  if (!job.ended_ms) extendStep(job.step, endMs);
  return steps.filter(({ step }) => step !== "done");
}

function StepTimeline({ steps, startMs, endMs }) {
  const toPercent = (ms) => `${(100 * ms) / Math.max(endMs - startMs, 1)}%`;
  return html`<ol class="steps" aria-label="Steps over time">${steps.map(({ step, start, end }) => html`
    <li class=${DRAINED_STEPS.has(step) ? "drained" : ""} title=${`${step}: ${formatDuration(end - start)}`}
      style=${{ left: toPercent(start - startMs), width: toPercent(end - start) }}><span>${step}</span></li>`)}</ol>`;
}

/** The latencies on the same axis. The numbers in the tables below say the same as text. */
function LatencyChart({ job, startMs, endMs }) {
  const { timeline } = job.backup.clients;
  const container = useRef();
  const [schemeChanges, setSchemeChanges] = useState(0);
  useEffect(() => {
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    const countChange = () => setSchemeChanges((count) => count + 1);
    scheme.addEventListener("change", countChange);
    return () => scheme.removeEventListener("change", countChange);
  }, []);
  useLayoutEffect(() => {
    let chart;
    let cancelled = false;
    const getColour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
    const buildSeries = (label, name) => ({ label, stroke: getColour(name), width: 2, points: { show: true, size: 5 } });
    const times = [startMs, ...timeline.map(({ at_ms }) => at_ms), endMs].map((ms) => ms / 1000);
    const getLatencies = (field) => [null, ...timeline.map((point) => point[field] / 1000 || null), null];
    const axis =
      { stroke: getColour("--soft"), grid: { stroke: getColour("--line"), width: 1 }, ticks: { show: false } };
    const getWidth = () => container.current.clientWidth;
    const resizeChart = () => chart?.setSize({ width: getWidth(), height: 220 });
    import("./vendor/uplot.js").then(({ default: Plot }) => {
      if (cancelled) return;
      chart = new Plot({
        width: getWidth(),
        height: 220,
        padding: [10, 0, 0, 0],
        cursor: { drag: { x: false, y: false } },
        scales: { x: { range: [startMs / 1000, endMs / 1000] }, y: { range: (_, __, top) => [0, (top || 1) * 1.15] } },
        axes: [
          { ...axis, size: 30, space: 80, values: "{HH}:{mm}:{ss}" },
          { ...axis, size: Y_AXIS_WIDTH, values: (_, ticks) => ticks.map((ms) => `${ms} ms`) },
        ],
        series: [{ value: "{HH}:{mm}:{ss}" },
          buildSeries("p99 of writes, ms", "--accent"), buildSeries("p99 of reads, ms", "--warn")],
      }, [times, getLatencies("writes_p99_us"), getLatencies("reads_p99_us")], container.current);
      addEventListener("resize", resizeChart);
    });
    return () => {
      cancelled = true;
      removeEventListener("resize", resizeChart);
      chart?.destroy();
    };
  }, [job.id, timeline.at(-1).at_ms, job.ended_ms, schemeChanges]);
  return html`<div class="chart" ref=${container} role="img"
    aria-label="Latencies of clients during the backup"></div>`;
}

function LatencyTable({ clients }) {
  const formatLatency = (period, kind, quantile) =>
    clients[period]?.[kind] ? formatDuration(clients[period][`${kind}_${quantile}`] / 1000) : "–";
  const columns = ["p99_us", "p50_us"].flatMap((quantile) => [["before", quantile], ["during", quantile]]);
  return html`<div class="scroll"><table>
    <${TableHead} names=${[
      "Calls", ">Number before", ">Number during", ">p99 before", ">p99 during", ">Median before", ">Median during",
    ]} />
    <tbody>${["writes", "reads"].map((kind) => html`<tr><th scope="row">${kind}</th>
      ${["before", "during"].map((period) =>
        html`<td class="number">${clients[period] ? formatNumber(clients[period][kind]) : "–"}</td>`)}
      ${columns.map(([period, quantile]) =>
        html`<td class="number">${formatLatency(period, kind, quantile)}</td>`)}</tr>`)}
    </tbody></table></div>`;
}

export function CostView({ route, backups }) {
  const jobs = backups.data?.jobs ?? [];
  const jobId = route[0] ?? "";
  const [live, setLive] = useState(true);
  const resource = usePolling(`job/${encodeURIComponent(jobId)}`, live ? 1 : 10);
  const job = resource.data?.job;
  useEffect(() => setLive(!job || job.state === "running"), [job?.state]);
  const startMs = job?.started_ms;
  const endMs = job && (job.ended_ms || getServerTime());
  const steps = job ? buildSteps(job, endMs) : [];
  const { clients, node_id, drained } = job?.backup ?? {};
  const hasCalls = ["reads", "writes"].some((kind) => clients?.during?.[kind] > 0);
  return html`
    <${Headline} question="What did the last backup cost my clients?" resource=${resource} />
    ${job && html`
      <label class="choice">Backup <select
        onChange=${(event) => { location.hash = `#/cost/${encodeURIComponent(event.target.value)}`; }}>
        ${[...(jobs.some(({ id }) => id === job.id) ? [] : [job]), ...jobs].map((listedJob) => html`
          <option key=${listedJob.id} value=${listedJob.id} selected=${listedJob.id === job.id}>
            ${listedJob.id} – ${listedJob.state}</option>`)}
      </select></label>
      <p class="facts"><${StatusIcon} status=${ICON_BY_STATE[job.state]} /> ${job.state}, began <${Time}
        unixMs=${job.started_ms} withSeconds />,
        ${job.ended_ms ? " took" : " runs for"} ${formatDuration(endMs - startMs)}.
        ${node_id > 0 && html` Node ${node_id} ${drained ? "was drained" : "kept serving"}.`}</p>
      <${StepTimeline} steps=${steps} startMs=${startMs} endMs=${endMs} />
      ${hasCalls && clients.timeline.length > 0 &&
        html`<${LatencyChart} job=${job} startMs=${startMs} endMs=${endMs} />`}
      ${hasCalls && html`<${LatencyTable} clients=${clients} />`}
      <h2>Steps</h2>
      <div class="scroll"><table class="stack"><tbody>${job.events.map((event) => html`<tr>
        <td class="nowrap"><${Time} unixMs=${event.at_ms} withSeconds withoutAge /></td>
        <th scope="row">${event.step}</th>
        <td class="rest"><${Message} text=${event.text} /></td></tr>`)}</tbody></table></div>`}`;
}
