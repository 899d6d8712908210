// The Backup cost view: the steps of a backup, and its effect on client latency.

import { html } from "./vendor/preact.js";
import { TimeChart } from "./chart.js";
import { Headline, JobState, Message, TableHead, Time, formatDuration, formatNumber, usePolling } from "./common.js";

// The step in which a replica is out of service. The others take milliseconds.
const DRAINED_STEP = "snapshot";

/** Return the steps of a job with their start and end times. The last event of a step marks its end. */
function buildSteps(job) {
  const steps = [];
  const extendStep = (step, end) => {
    if (steps.at(-1)?.step === step) steps.at(-1).end = end;
    else steps.push({ step, start: steps.at(-1)?.end ?? job.started_ms, end });
  };
  for (const { step, at_ms } of job.events) extendStep(step, at_ms);
  return steps.filter(({ step }) => step !== "done");
}

function StepTimeline({ steps, startMs, endMs }) {
  const toPercent = (ms) => `${(100 * ms) / Math.max(endMs - startMs, 1)}%`;
  return html`<ol class="steps" aria-label="Steps over time">${steps.map(({ step, start, end }) => html`
    <li class=${step === DRAINED_STEP ? "drained" : ""} title=${`${step}: ${formatDuration(end - start)}`}
      style=${{ left: toPercent(start - startMs), width: toPercent(end - start) }}><span>${step}</span></li>`)}</ol>`;
}

/** Client latencies on the same time axis as the steps. `LatencyTable` is the text alternative. */
function LatencyChart({ job }) {
  const { timeline } = job.backup.clients;
  const buildLine = (label, colour, field) =>
    ({ label, colour, values: timeline.map((point) => point[field] / 1000 || null) });
  const lines = [
    buildLine("Write p99 (ms)", "--accent", "writes_p99_us"), buildLine("Read p99 (ms)", "--warn", "reads_p99_us"),
  ];
  return html`<${TimeChart} label="Client latency during the backup" unit=" ms" lines=${lines} withPoints withLegend
    timesMs=${timeline.map(({ at_ms }) => at_ms)} startMs=${job.started_ms} endMs=${job.ended_ms} />`;
}

function LatencyTable({ clients }) {
  const formatLatency = (period, kind, quantile) =>
    clients[period]?.[kind] ? formatDuration(clients[period][`${kind}_${quantile}`] / 1000) : "–";
  const columns = ["p99_us", "p50_us"].flatMap((quantile) => [["before", quantile], ["during", quantile]]);
  return html`<div class="scroll"><table>
    <${TableHead} names=${[
      "Calls", ">Count before", ">Count during", ">p99 before", ">p99 during", ">Median before", ">Median during",
    ]} />
    <tbody>${["writes", "reads"].map((kind) => html`<tr><th scope="row">${kind}</th>
      ${["before", "during"].map((period) =>
        html`<td class="number">${clients[period] ? formatNumber(clients[period][kind]) : "–"}</td>`)}
      ${columns.map(([period, quantile]) =>
        html`<td class="number">${formatLatency(period, kind, quantile)}</td>`)}</tr>`)}
    </tbody></table></div>`;
}

function EndedBackup({ job }) {
  const { clients, node_id, drained } = job.backup;
  const hasCalls = ["reads", "writes"].some((kind) => clients?.during?.[kind] > 0);
  return html`
    <p class="facts"><${JobState} state=${job.state} />, started <${Time} unixMs=${job.started_ms} withSeconds />,
      took ${formatDuration(job.ended_ms - job.started_ms)}.
      ${node_id > 0 && html` Node ${node_id} ${drained ? "was drained" : "was not drained"}.`}</p>
    <${StepTimeline} steps=${buildSteps(job)} startMs=${job.started_ms} endMs=${job.ended_ms} />
    ${hasCalls && clients.timeline.length > 0 && html`<${LatencyChart} job=${job} />`}
    ${hasCalls && html`<${LatencyTable} clients=${clients} />`}
    <h2>Steps</h2>
    <div class="scroll"><table class="stack"><tbody>${job.events.map((event) => html`<tr>
      <td class="nowrap"><${Time} unixMs=${event.at_ms} withSeconds withoutAge /></td>
      <th scope="row">${event.step}</th>
      <td class="rest"><${Message} text=${event.text} /></td></tr>`)}</tbody></table></div>`;
}

export function CostView({ route, jobs }) {
  const resource = usePolling(`job/${encodeURIComponent(route[0] ?? "")}`, 10);
  const job = resource.data?.job;
  const endedJobs = (jobs.data?.jobs ?? []).filter(({ ended_ms }) => ended_ms);
  const isBackupRunning = job?.state === "running" || jobs.data?.jobs.some(({ state }) => state === "running");
  return html`
    <${Headline} question="What did the last backup cost my clients?" resource=${resource} />
    ${isBackupRunning && html`<p class="choice">A backup is running. See the Backups view for its progress.</p>`}
    ${job?.ended_ms > 0 && html`
      <label class="choice">Backup <select
        onChange=${(event) => { location.hash = `#/cost/${encodeURIComponent(event.target.value)}`; }}>
        ${[...(endedJobs.some(({ id }) => id === job.id) ? [] : [job]), ...endedJobs].map((listedJob) => html`
          <option key=${listedJob.id} value=${listedJob.id} selected=${listedJob.id === job.id}>
            ${listedJob.id} – ${listedJob.state}</option>`)}
      </select></label>
      <${EndedBackup} job=${job} />`}`;
}
