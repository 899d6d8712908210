// The Backups view: the running backup, client traffic, schedules and recent jobs.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { TimeChart } from "./chart.js";
import {
  Details, Headline, JobState, Message, Origin, StatusIcon, TableHead, Time, fetchJson, formatDuration,
  formatNumber, getServerTime, usePolling,
} from "./common.js";

// The number of node colours that the style sheet defines.
const NODE_COLOURS = 5;
// Nodes often have the same rate, and one solid line would hide the others.
const LINE_STYLES = ["solid", "dashed", "dotted"];
// The chart starts LEAD_IN_MS before the latest backup, until that backup has been finished for RECENT_MS.
const LEAD_IN_MS = 30_000;
const RECENT_MS = 600_000;

const formatWholeSeconds = (ms) => formatDuration(Math.max(1000, 1000 * Math.round(ms / 1000)));

/** The state of a button that sends a request. `run` ignores further clicks until the response arrives. */
function useAction(path, onAnswer, body = {}) {
  const [state, setState] = useState({});
  // Two clicks can arrive before the button is drawn as disabled.
  const isSending = useRef(false);
  async function run(event) {
    // Ignore the second click of a double click, even if the first request has already completed.
    if (isSending.current || event.detail > 1) return;
    isSending.current = true;
    setState({ busy: true });
    const error = await fetchJson(path, body).then(() => undefined, (requestError) => requestError);
    setState({ error, answeredMs: getServerTime() });
    isSending.current = false;
    onAnswer();
  }
  return { ...state, run };
}

const Alert = ({ error }) => error && html`<p role="alert"><${Message} text=${error.message} /></p>`;

/** The error of a failed action. It includes the time, because it stays visible until the next click. */
const Refusal = ({ action: { error, answeredMs } }) => error && html`<p role="alert">
  <${Message} text=${error.message} /> <small><${Time} unixMs=${answeredMs} withSeconds withoutAge /></small></p>`;

function StartButton({ jobs, isRunning }) {
  const [label, setLabel] = useState("");
  const [policy, setPolicy] = useState("");
  const start = useAction("start-backup", jobs.reload, { label: label.trim(), policy });
  // A label that two snapshots share no longer names either of them.
  useEffect(() => { if (start.answeredMs && !start.error) setLabel(""); }, [start.answeredMs]);
  // Keep the button disabled until the job list is reloaded and shows the new backup.
  const awaitsList = !start.error && jobs.fetchedMs < start.answeredMs;
  return html`<div class="next">
    <p class="start">
      <label>Label <input size="18" maxlength="100" placeholder="optional" autocapitalize="off" value=${label}
        onInput=${({ target }) => setLabel(target.value)} /></label>
      <label>Policy <select value=${policy} onChange=${({ target }) => setPolicy(target.value)}>
        <option value="">none</option>
        ${jobs.data.schedules.map(({ name }) => html`<option key=${name} value=${name}>${name}</option>`)}</select></label>
      <button type="button" class="primary" disabled=${start.busy || awaitsList || isRunning}
        onClick=${start.run}>Back up now</button></p>
    <small>${policy
      ? `Uses the databases, repositories and retention rules of policy ${policy}.`
      : "Backs up all databases to the main repository. The snapshot is kept until you delete it."}</small>
    <${Refusal} action=${start} />
  </div>`;
}

/** The progress that the coordinator reports. Steps that it cannot measure have no progress bar. */
const StepProgress = ({ progress }) => progress?.unit && html`
  <p class="amount"><strong>${progress.percent} %</strong>
    <span>${progress.remaining_ms === null
      ? "estimating time left" : `about ${formatWholeSeconds(progress.remaining_ms)} left`}</span>
    <small>${formatNumber(progress.done)} of ${formatNumber(progress.total)} ${progress.unit}</small></p>
  <progress max="100" value=${progress.percent} aria-label="Progress of this step"></progress>`;

/** The live step and progress of a running backup, with a button to cancel it. */
function RunningBackup({ jobId, jobs }) {
  // Polling one running job is cheap because the coordinator keeps it in memory. The job list is read from the cluster.
  const { data, error, fetchedMs } = usePolling(`job/${encodeURIComponent(jobId)}`, 1);
  const cancel = useAction(`cancel-backup/${encodeURIComponent(jobId)}`, jobs.reload);
  const job = data?.job;
  useEffect(() => { if (job?.ended_ms) jobs.reload(); }, [job?.ended_ms]);
  if (!job) return html`<${Alert} error=${error} />`;
  const { node_id, drained, drain_reason, fallback_reason } = job.backup;
  // Until a new attempt has chosen its replica, `node_id` still refers to the replica of the failed attempt.
  const hasReplica = node_id > 0 && !["check", "choose"].includes(job.step);
  const isCancelling = cancel.busy || job.cancelling;
  return html`<section class="running" aria-label="Running backup">
    <header><h2>${job.policy ? `Backup of policy ${job.policy}` : "Manual backup"}<small>${job.id}</small></h2>
      ${jobs.data.may_cancel && html`<button type="button" disabled=${isCancelling || job.ended_ms > 0}
        onClick=${cancel.run}>${isCancelling ? "Cancelling …" : "Cancel"}</button>`}</header>
    <p class="step">Step <strong>${job.step}</strong>${job.backup.step_description && `: ${job.backup.step_description}`}</p>
    ${error
      ? html`<p role="alert">Last updated <${Time} unixMs=${fetchedMs} withSeconds />.
        ${" "}<${Message} text=${error.message} /></p>`
      : html`<${StepProgress} progress=${job.progress} />`}
    ${job.progress?.repository_wait?.problem &&
      html`<p role="status">Waiting for the repository: ${job.progress.repository_wait.problem}</p>`}
    <small>Started <${Time} unixMs=${job.started_ms} withSeconds />.
      ${job.attempts > 1 && ` This is attempt ${job.attempts}.`}
      ${hasReplica && ` Reading from node ${node_id}`}
      ${hasReplica && `, which ${drained ? "is drained" : "is not drained"} (${drain_reason}).`}
      ${hasReplica && fallback_reason && ` No backup replica can be used: ${fallback_reason}.`}</small>
    <${Refusal} action=${cancel} />
  </section>`;
}

const LineLabel = ({ label, colour, style }) =>
  html`<span class="swatch" style=${{ borderTop: `3px ${style} var(${colour})` }}></span>${label}`;

/** A chart and a table of the request rate on each node. The periods of the backup `jobs` are shaded. */
function Traffic({ jobs, nodes }) {
  const [latestJob] = jobs;
  const isRecent = latestJob && (!latestJob.ended_ms || latestJob.ended_ms > getServerTime() - RECENT_MS);
  const resource = usePolling(isRecent ? `traffic?since_ms=${latestJob.started_ms - LEAD_IN_MS}` : "traffic", 2);
  // A new backup changes the polled path. Keep showing the old data until the new response arrives.
  const shown = useRef();
  shown.current = resource.data ?? shown.current;
  const traffic = shown.current;
  // The headline already reports a permission error (403).
  if (!traffic) return resource.error?.status !== 403 && html`<${Alert} error=${resource.error} />`;

  const endMs = traffic.times_ms.at(-1);
  const lines = traffic.nodes.map(({ node_id, rates }, index) => ({
    label: `Node ${node_id}`,
    colour: `--node-${index % NODE_COLOURS}`,
    style: LINE_STYLES[index % LINE_STYLES.length],
    values: rates,
  }));
  const backupPeriods = jobs.map((job) => ({ startMs: job.started_ms, endMs: job.ended_ms || endMs }));
  const findNode = (nodeId) => nodes.data?.nodes.find(({ node_id }) => node_id === nodeId);
  const formatRate = (rate) => (rate === null || resource.error ? "–" : formatNumber(rate));
  // This table is narrow enough for a phone, so it has no TableHead, which would wrap its rows there.
  return html`<section class="traffic" aria-label="Requests per second">
    <h2>Requests per second<small>client reads and writes, by node</small></h2>
    <${TimeChart} label="Requests per second of each node over time" lines=${lines} timesMs=${traffic.times_ms}
      startMs=${traffic.times_ms[0]} endMs=${endMs} shadedPeriods=${backupPeriods} />
    <div><table>
      <thead><tr><th>Now</th><th>State</th><th class="number">Reads</th><th class="number">Writes</th></tr></thead>
      <tbody>${traffic.nodes.map(({ node_id, reads, writes }, index) => html`<tr key=${node_id}>
        <th scope="row"><${LineLabel} ...${lines[index]} />${findNode(node_id)?.role === "leader" && " (leader)"}</th>
        <td class="nowrap">${findNode(node_id)?.serving}</td>
        <td class="number">${formatRate(reads)}</td><td class="number">${formatRate(writes)}</td></tr>`)}</tbody>
    </table>
    <p class="legend"><span><span class="swatch shade"></span>backup in progress</span></p>
    <p class="legend">States and rates lag by a few seconds.</p></div>
    <${Alert} error=${resource.error} />
  </section>`;
}

const Schedules = ({ schedules, hidden }) => html`
  <h2>Schedules</h2>
  ${schedules.length === 0
    ? html`<p>No backups are scheduled. To create a policy, see <code>quiesce policies create --help</code>.</p>`
    : html`<div class="scroll"><table class="wide" aria-label="Schedules">
      <${TableHead} names=${["Policy", "Schedule", "Next run", "Last success"]} />
      <tbody>${schedules.map((schedule) => html`<tr key=${schedule.name}>
        <th scope="row">${schedule.name}</th>
        <td>${schedule.timing}</td>
        <td>${schedule.paused
          ? html`<${StatusIcon} status="warn" /> paused` : html`<${Time} unixMs=${schedule.next_ms} />`}</td>
        <td>${schedule.last_success_ms ? html`<${Time} unixMs=${schedule.last_success_ms} />` : "never"}
          ${schedule.failures > 0 && html`<small class="reason">failed attempts: ${schedule.failures}</small>`}</td>
      </tr>`)}</tbody></table></div>`}
  ${hidden > 0 && html`<p class="facts">${hidden} more policies: <code>quiesce policies</code></p>`}`;

const JobRow = ({ job }) => html`<tr>
  <th scope="row"><${Time} unixMs=${job.started_ms} withSeconds withoutAge />${" "}<${Origin} of=${job} />
    <code class="id">${job.id}</code></th>
  <td><${JobState} state=${job.state} />${job.state === "failed" && html`<${Details} text=${job.error} />`}
    ${job.label_ambiguous && html`<small class="reason">the label was used before, so it is ambiguous</small>`}
    ${job.waiting_for && html`<small class="reason">waiting for ${job.waiting_for}</small>`}</td>
  <td class="number">${job.ended_ms ? formatDuration(job.ended_ms - job.started_ms) : "–"}</td>
  <td class="nowrap">${job.node_id ? `node ${job.node_id}, ${job.drained ? "drained" : "not drained"}` : "–"}</td>
  <td>${job.state === "succeeded" ? html`<code>${job.snapshot_id}</code>` : "–"}</td></tr>`;

const Jobs = ({ jobs }) => jobs.length > 0 && html`
  <h2>Jobs<small>the latest backups; <code>quiesce jobs</code> lists more</small></h2>
  <div class="scroll"><table class="wide" aria-label="Jobs">
    <${TableHead} names=${["Started", "State", ">Duration", "Replica", "Snapshot"]} />
    <tbody>${jobs.map((job) => html`<${JobRow} key=${job.id} job=${job} />`)}</tbody></table></div>`;

export function BackupsView({ jobs, nodes }) {
  const { data } = jobs;
  const runningJob = data?.jobs.find(({ state }) => state === "running");
  // Start and Cancel are in different places, so that a double click on one cannot hit the other.
  return html`
    <${Headline} question="Is a backup running, and when is the next one?" resource=${jobs}>
      ${data?.may_start && html`<${StartButton} jobs=${jobs} isRunning=${Boolean(runningJob)} />`}
    <//>
    ${runningJob && html`<${RunningBackup} key=${runningJob.id} jobId=${runningJob.id} jobs=${jobs} />`}
    <${Traffic} key="traffic" jobs=${data?.jobs.filter(({ state }) => state !== "queued") ?? []} nodes=${nodes} />
    ${data && html`<${Schedules} schedules=${data.schedules} hidden=${data.hidden} /><${Jobs} jobs=${data.jobs} />`}`;
}
