// What did the last backup cost my clients?

import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { Answer, Head, Mark, Time, duration, now, useData } from "./parts.js";

// The steps in which a replica is out of service. The others take milliseconds.
const AWAY = new Set(["drain", "propose", "checkpoint", "snapshot"]);
const MARKS = { running: "running", succeeded: "verified", failed: "failed", cancelled: "deleted" };
// Pixels left of the chart, for its scale.
const SCALE = 64;

/** The steps of a job with their beginnings and ends. An event is written when its step ends, or during the step. */
function stepsOf(job, to) {
  const steps = [];
  const add = (step, end) => {
    if (steps.at(-1)?.step === step) steps.at(-1).end = end;
    else steps.push({ step, start: steps.at(-1)?.end ?? job.started_ms, end });
  };
  for (const { step, at_ms } of job.events) add(step, at_ms);
  if (!job.ended_ms) add(job.step, to);
  return steps.filter(({ step }) => step !== "done");
}

function Steps({ steps, from, to }) {
  const share = (ms) => `${(100 * ms) / Math.max(to - from, 1)}%`;
  return html`<ol class="steps" aria-label="Steps over time">${steps.map(({ step, start, end }) => html`
    <li class=${AWAY.has(step) ? "away" : ""} title=${`${step}: ${duration(end - start)}`}
      style=${{ left: share(start - from), width: share(end - start) }}><span>${step}</span></li>`)}</ol>`;
}

/** The latencies on the same axis. The numbers in the tables below say the same as text. */
function Chart({ job, from, to }) {
  const place = useRef();
  const [dark, setDark] = useState(0);
  useEffect(() => {
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    const change = () => setDark((count) => count + 1);
    scheme.addEventListener("change", change);
    return () => scheme.removeEventListener("change", change);
  }, []);
  useLayoutEffect(() => {
    let chart;
    let ended = false;
    const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
    const line = (label, name, dash) =>
      ({ label, stroke: colour(name), width: 2, dash, points: { show: !dash, size: 5 } });
    const times = [from, ...job.timeline.map(([at]) => at), to].map((ms) => ms / 1000);
    const values = (column) => [null, ...job.timeline.map((point) => point[column] / 1000 || null), null];
    const budget = job.clients?.budget_ms;
    const axis = { stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false } };
    const width = () => place.current.clientWidth;
    const resize = () => chart?.setSize({ width: width(), height: 220 });
    import("./vendor/uplot.js").then(({ default: Plot }) => {
      if (ended) return;
      chart = new Plot({
        width: width(),
        height: 220,
        padding: [10, 0, 0, 0],
        cursor: { drag: { x: false, y: false } },
        scales: { x: { range: [from / 1000, to / 1000] }, y: { range: (_, __, top) => [0, (top || 1) * 1.15] } },
        axes: [
          { ...axis, size: 30, space: 80, values: "{HH}:{mm}:{ss}" },
          { ...axis, size: SCALE, values: (_, ticks) => ticks.map((ms) => `${ms} ms`) },
        ],
        series: [{ value: "{HH}:{mm}:{ss}" }, line("p99 of writes, ms", "--accent"), line("p99 of reads, ms", "--warn"),
          ...(budget ? [line("budget, ms", "--bad", [6, 5])] : [])],
      }, [times, values(2), values(1), ...(budget ? [times.map(() => budget)] : [])], place.current);
      addEventListener("resize", resize);
    });
    return () => {
      ended = true;
      removeEventListener("resize", resize);
      chart?.destroy();
    };
  }, [job.id, job.timeline.at(-1)[0], job.ended_ms, dark]);
  return html`<div class="chart" ref=${place} role="img" aria-label="Latencies of clients during the backup"></div>`;
}

function Latencies({ clients }) {
  const text = (period, kind, quantile) =>
    clients[period]?.[kind].calls ? duration(clients[period][kind][quantile] / 1000) : "–";
  const columns = ["p99_us", "p50_us"].flatMap((quantile) => [["before", quantile], ["during", quantile]]);
  return html`<div class="scroll"><table>
    <${Head} names=${["Calls", ">p99 before", ">p99 during", ">Median before", ">Median during"]} />
    <tbody>${["writes", "reads"].map((kind) => html`<tr><th scope="row">${kind}</th>
      ${columns.map(([period, quantile]) => html`<td class="number">${text(period, kind, quantile)}</td>`)}</tr>`)}
    </tbody></table></div>`;
}

export function CostView({ place, backups }) {
  const jobs = backups.data?.jobs ?? [];
  const chosen = place[0] ?? "";
  const [live, setLive] = useState(true);
  const state = useData(`job/${encodeURIComponent(chosen)}`, live ? 1 : 10);
  const job = state.data?.job;
  useEffect(() => setLive(!job || job.state === "running"), [job?.state]);
  const from = job?.started_ms;
  const to = job && (job.ended_ms || now());
  const steps = job ? stepsOf(job, to) : [];
  return html`
    <${Answer} question="What did the last backup cost my clients?" state=${state} />
    ${job && html`
      <label class="choice">Backup <select
        onChange=${(event) => { location.hash = `#/cost/${encodeURIComponent(event.target.value)}`; }}>
        ${[...(jobs.some(({ id }) => id === job.id) ? [] : [job]), ...jobs].map((one) => html`
          <option key=${one.id} value=${one.id} selected=${one.id === job.id}>${one.id} – ${one.state}</option>`)}
      </select></label>
      <p class="facts"><${Mark} is=${MARKS[job.state]} /> ${job.state}, began <${Time} at=${job.started_ms} exact />,
        ${job.ended_ms ? " took" : " runs for"} ${duration(to - from)}.
        ${job.node_id > 0 && html` Node ${job.node_id} ${job.drained ? "was drained" : "kept serving"}.`}</p>
      <${Steps} steps=${steps} from=${from} to=${to} />
      ${job.timeline.length > 0 && html`<${Chart} job=${job} from=${from} to=${to} />`}
      ${job.clients && html`<${Latencies} clients=${job.clients} />`}
      <h2>Steps</h2>
      <div class="scroll"><table class="stack"><tbody>${job.events.map((event) => html`<tr>
        <td class="still"><${Time} at=${event.at_ms} exact plain /></td><th scope="row">${event.step}</th>
        <td class="rest">${event.text}</td></tr>`)}</tbody></table></div>`}`;
}
