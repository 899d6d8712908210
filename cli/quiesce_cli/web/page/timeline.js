// The continuous backup chart in the Restore view: the recovery window, its snapshots and gaps, and the write activity.

import { html, useState } from "./vendor/preact.js";
import {
  RestorablePeriod, TableHead, TargetTime, Time, formatDayAndTime, formatDuration, formatNumber, formatTick,
  roundInwards,
} from "./common.js";

const SCALES = ["Hour", "Day", "All"];
const KEY_STEPS = { ArrowLeft: -1, ArrowRight: 1 };
// An arrow key moves the cursor by this fraction of the chart width.
const KEY_STEP_SHARE = 0.01;
// The number of labels that fit on a phone screen.
const MAX_TICKS = 5;
const DAY_MS = 86_400_000;
const TICK_STEPS_MS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200]
  .map((seconds) => seconds * 1000);

/** Return the axis ticks for a period: round local times, with their labels. */
function listTicks(startMs, endMs) {
  const minStepMs = (endMs - startMs) / MAX_TICKS;
  const stepMs = TICK_STEPS_MS.find((step) => step >= minStepMs) ?? DAY_MS * Math.ceil(minStepMs / DAY_MS);
  const midnightMs = new Date(startMs).setHours(0, 0, 0, 0);
  const firstMs = midnightMs + stepMs * Math.ceil((startMs - midnightMs) / stepMs);
  return Array.from({ length: MAX_TICKS }, (_, index) => firstMs + index * stepMs)
    .filter((unixMs) => unixMs <= endMs).map((unixMs) => ({ unixMs, label: formatTick(unixMs, stepMs) }));
}

/** Return the restorable time that is nearest to `unixMs`. */
function findRestorable(ranges, unixMs) {
  const candidates = ranges.map(({ start_ms, end_ms }) => Math.max(start_ms, Math.min(unixMs, end_ms)));
  return candidates.reduce((best, time) => (Math.abs(time - unixMs) < Math.abs(best - unixMs) ? time : best));
}

const listRanges = (timeline) => timeline.periods.filter(({ gap }) => !gap);

const WindowRow = ({ name, timeline, lag }) => html`<tr><th scope="row">${name}</th>
  <td>${listRanges(timeline).length === 0 ? "none" : listRanges(timeline).map(({ start_ms, end_ms }) =>
    html`<div><${RestorablePeriod} endsMs=${[start_ms, end_ms]} /></div>`)}</td>
  <td class="number">${lag}</td></tr>`;

/** List restore points, newest first. Each name links to the data at that point, in `database` or the first one. */
export function RestorePointTable({ points, repository, database = "" }) {
  if (!points?.length) return null;
  const buildLink = (name) => `#/data/${encodeURIComponent(`${database}@at:${name}@${repository}`)}`;
  return html`<table class="restore-points"><${TableHead} names=${["Restore point", "Time", "User"]} />
    <tbody>${points.map(({ name, time_ms, user }) => html`<tr>
      <th scope="row"><a href=${buildLink(name)}>${name}</a></th>
      <td><${Time} unixMs=${time_ms} withSeconds withoutAge /></td><td>${user || "–"}</td></tr>`)}</tbody></table>`;
}

export function ArchiveTimeline({ archive }) {
  // A restored cluster has no recovery window of its own until its policy is resumed, so draw an earlier one.
  const drawn = [archive, ...archive.earlier].find((timeline) => listRanges(timeline).length > 0);
  return html`<section class="timeline" aria-label="Time line">
    <h2>Continuous backup<small>policy ${archive.policy}${drawn && drawn !== archive && ", earlier timeline"}</small></h2>
    ${drawn && html`<${WindowChart} timeline=${drawn} repository=${archive.repository} />`}
    <table><${TableHead} names=${["Repository", "Recovery window", ">Lag"]} />
      <tbody>${[archive, ...archive.copies].map((copy) => html`
        <${WindowRow} name=${copy.repository} timeline=${copy} lag=${copy.archived ? formatDuration(copy.lag_ms) : "–"} />
        ${copy.earlier.map((timeline) => html`<${WindowRow} timeline=${timeline} lag="–"
          name=${`${copy.repository}, earlier timeline of cluster ${timeline.cluster_id.slice(0, 8)}`} />`)}`)}
      </tbody></table>
    <${RestorePointTable} repository=${archive.repository}
      points=${[archive, ...archive.earlier].flatMap((timeline) => [...timeline.restore_points].reverse())} />
  </section>`;
}

/**
 * An interactive chart of a recovery window: restorable ranges, gaps, snapshots, and a histogram of changes.
 *
 * The cursor follows the pointer or the arrow keys, and snaps to the nearest restorable time. The whole chart is a
 * link that opens the Data view at that time. `timeline.histograms` contains one histogram per zoom level (SCALES).
 */
function WindowChart({ timeline, repository }) {
  const { periods, histograms } = timeline;
  const ranges = listRanges(timeline);
  const gaps = periods.filter(({ gap }) => gap);
  const [chosenScale, setChosenScale] = useState();
  const [cursorMs, setCursorMs] = useState();

  const firstMs = Math.min(...periods.map((period) => period.start_ms));
  const endMs = Math.max(...periods.map((period) => period.end_ms));
  // Default to the finest scale that shows the entire window.
  const scale = chosenScale ?? histograms.findIndex(({ start_ms }, index) =>
    start_ms <= firstMs || index === histograms.length - 1);
  const { start_ms, step_ms, counts } = histograms[scale];
  const startMs = Math.max(start_ms, firstMs);
  const lengthMs = Math.max(endMs - startMs, 1);
  const toPercent = (unixMs) => (100 * (Math.min(Math.max(unixMs, startMs), endMs) - startMs)) / lengthMs;
  const toStyle = (fromMs, untilMs) =>
    ({ left: `${toPercent(fromMs)}%`, width: `${toPercent(untilMs) - toPercent(fromMs)}%` });
  const isVisible = (period) => period.end_ms >= startMs;

  const bars = counts.map((count, index) => ({ count, fromMs: start_ms + index * step_ms }))
    .filter(({ count, fromMs }) => count > 0 && fromMs + step_ms > startMs);
  const highest = Math.max(...bars.map(({ count }) => count));
  const selectedMs = findRestorable(ranges, cursorMs ?? endMs);
  const selectedCount = counts[Math.floor((selectedMs - start_ms) / step_ms)] ?? 0;

  function buildLink(unixMs) {
    // If another cluster continues this timeline, `end` would refer to that successor, so use an explicit time.
    const target = unixMs >= endMs && !timeline.successor_id ? "end" : new Date(unixMs).toISOString();
    return `#/data/${encodeURIComponent(`@at:${target}@${repository}`)}`;
  }
  function getPointerTime(event) {
    const box = event.currentTarget.getBoundingClientRect();
    return Math.round(startMs + (lengthMs * (event.clientX - box.left)) / box.width);
  }
  function openPointerTime(event) {
    // A tap does not move the cursor first, so use the click position. Enter has no position, and its `detail` is 0.
    if (event.detail) event.currentTarget.href = buildLink(findRestorable(ranges, getPointerTime(event)));
  }
  function moveCursor(event) {
    if (!KEY_STEPS[event.key]) return;
    event.preventDefault();
    const movedMs = (cursorMs ?? endMs) + KEY_STEPS[event.key] * KEY_STEP_SHARE * lengthMs;
    setCursorMs(Math.round(Math.min(Math.max(movedMs, startMs), endMs)));
  }

  return html`
    <fieldset><legend class="visually-hidden">Period</legend>
      ${histograms.map((_, index) => html`<label><input type="radio" name="scale" checked=${index === scale}
        onChange=${() => { setChosenScale(index); setCursorMs(); }} /> ${SCALES[index]}</label>`)}</fieldset>
    <a class="line" href=${buildLink(selectedMs)} onClick=${openPointerTime} onKeyDown=${moveCursor}
      onPointerMove=${(event) => setCursorMs(getPointerTime(event))}
      aria-label=${`View the data as of ${formatDayAndTime(selectedMs, true)}. Use the arrow keys to change the time.`}>
      ${ranges.filter(isVisible).map((range) =>
        html`<span class="range" style=${toStyle(range.start_ms, range.end_ms)}></span>`)}
      ${gaps.filter(isVisible).map((gap) =>
        html`<span class="gap" style=${toStyle(gap.start_ms, gap.end_ms)} title=${`Gap: ${gap.gap}`}></span>`)}
      ${bars.map(({ count, fromMs }) => html`<span class="bar"
        style=${{ ...toStyle(fromMs, fromMs + step_ms), height: `${(75 * count) / highest}%` }}></span>`)}
      ${timeline.snapshots_ms.filter((unixMs) => unixMs >= startMs).map((unixMs) => html`<span class="snapshot"
        style=${{ left: `${toPercent(unixMs)}%` }} title=${`Snapshot of ${formatDayAndTime(unixMs, true)}`}></span>`)}
      <span class="cursor" style=${{ left: `${toPercent(selectedMs)}%` }}></span>
      ${bars.length > 0 && html`<small class="peak">
        Peak changes per ${formatDuration(step_ms)}: ${formatNumber(highest)}</small>`}
    </a>
    <p class="ticks" aria-hidden="true">${listTicks(startMs, endMs).map(({ unixMs, label }) =>
      html`<span style=${{ left: `${toPercent(unixMs)}%` }}>
        <small style=${{ translate: `${-toPercent(unixMs)}%` }}>${label}</small></span>`)}</p>
    <p class="ends">${roundInwards(startMs, endMs).map((unixMs) => html`<${TargetTime} unixMs=${unixMs} />`)}</p>
    <p class="facts">Click to view the data as of <b><${TargetTime} unixMs=${selectedMs} /></b>.
      ${" "}Changes in this ${formatDuration(step_ms)} interval: ${formatNumber(selectedCount)}.</p>
    <ul class="legend" aria-label="Timeline legend">
      ${Object.entries({ range: "can be restored", bar: "changes", snapshot: "snapshot", gap: "gap" }).map(
        ([name, text]) => html`<li><span class=${name}></span> ${text}</li>`)}</ul>
    ${gaps.filter(isVisible).map((gap) => html`<p class="facts">Gap from <${Time} unixMs=${gap.start_ms} withSeconds
      withoutAge /> to <${Time} unixMs=${gap.end_ms} withSeconds withoutAge />: ${gap.gap}.</p>`)}`;
}
