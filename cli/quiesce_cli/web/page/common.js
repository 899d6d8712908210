// Code that all views share: HTTP requests, formatting of times and sizes, and common components.

import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";

export class RequestError extends Error {
  constructor(status, message, reason) {
    super(message);
    this.status = status;
    this.reason = reason;
  }
}

const PROXY_ANSWER = "PROXY_ANSWER";
const CHECK_UPSTREAM = "Check that `quiesce web` is running, and that the proxy can reach it.";
const PROXY_REMEDIES = {
  413: "Raise the proxy's limit on the size of a request, which is `client_max_body_size` in nginx.",
  502: CHECK_UPSTREAM,
  503: CHECK_UPSTREAM,
  504: "Raise the proxy's timeout, which is `proxy_read_timeout` in nginx.",
};

// Smaller differences from the server's clock are ignored, because the Date header has a resolution of one second.
const CLOCK_TOLERANCE_MS = 2000;
let clockOffsetMs = 0;

/** Return the current time on the `quiesce web` server, because the browser's clock may be wrong. */
export const getServerTime = () => Date.now() + clockOffsetMs;

/** Fetch JSON from `quiesce web`. Without a body it is a GET request. Throws RequestError. */
export async function fetchJson(path, body, method = body === undefined ? "GET" : "POST") {
  let response;
  try {
    const headers = body ? { "Content-Type": "application/json" } : {};
    response = await fetch(`status/${path}`, { method, headers, body: body && JSON.stringify(body) });
  } catch {
    throw new RequestError(0, "`quiesce web` is not responding.");
  }
  const offsetMs = Date.parse(response.headers.get("date")) - Date.now();
  clockOffsetMs = Math.abs(offsetMs) > CLOCK_TOLERANCE_MS ? offsetMs : 0;
  if (response.status === 204) return null;
  const content = await response.json().catch(() => null);
  if (response.ok && content) return content;
  // Refusals that precede routing have the format of OrientDB's interface.
  const message = content?.reason ? content.message : content?.errors?.[0]?.content;
  if (!message) throw new RequestError(response.status, describeProxyAnswer(response.status), PROXY_ANSWER);
  throw new RequestError(response.status, message, content.reason);
}

/** Explain a response that has none of the formats of `quiesce web`. */
function describeProxyAnswer(status) {
  const remedy = PROXY_REMEDIES[status] ?? "Check the proxy's log, and reload the page if the proxy has its own login.";
  return `A proxy in front of the web server answered with HTTP status ${status}. ${remedy}`;
}

/**
 * Poll `path` while the page is visible. An interval of 0 disables the timer, and a null path fetches nothing.
 *
 * Return a resource: `{ data, error, fetchedMs, reload }`. After an error, `data` is the last successful response
 * for the same path. `reload` fetches the path again immediately.
 */
export function usePolling(path, intervalSeconds) {
  const [resource, setResource] = useState({ path });
  const [reloads, setReloads] = useState(0);
  useEffect(() => {
    let timer = 0;
    let cancelled = false;
    async function load() {
      clearTimeout(timer);
      let updateResource;
      try {
        const data = await fetchJson(path);
        updateResource = () => ({ path, data, fetchedMs: getServerTime() });
      } catch (error) {
        updateResource = (previous) => (previous.path === path ? { ...previous, error } : { path, error });
      }
      if (cancelled) return;
      setResource(updateResource);
      // An overlapping call may have set a timer in the meantime.
      clearTimeout(timer);
      if (intervalSeconds && !document.hidden) timer = setTimeout(load, intervalSeconds * 1000);
    }
    const loadIfVisible = () => document.hidden || load();
    if (path !== null) {
      load();
      document.addEventListener("visibilitychange", loadIfVisible);
    }
    return () => {
      cancelled = true;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", loadIfVisible);
    };
  }, [path, intervalSeconds, reloads]);
  const reload = () => setReloads((count) => count + 1);
  return resource.path === path ? { ...resource, reload } : { reload };
}

// --- text

export const timeZone = Intl.DateTimeFormat().resolvedOptions().timeZone ?? "UTC";
const minutesFormat = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit" });
const secondsFormat = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const dayFormat = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const weekdayFormat =
  new Intl.DateTimeFormat("en-GB", { weekday: "short", day: "numeric", month: "short", timeZone: "UTC" });
const numberFormat = new Intl.NumberFormat("en-GB");

/** Return the first clause of an error message, without the cause and the remedy. */
const summarizeError = (message) => `${message.split(/: (?![^(]*\))|\. /)[0].replace(/\.$/, "")}.`;
export const formatNumber = (value) => numberFormat.format(value);
export const formatMonth = (isoDate) => new Date(isoDate).toLocaleString("en-GB", { month: "short", timeZone: "UTC" });
export const formatDate = (isoDate) => weekdayFormat.format(new Date(isoDate));

export function formatSize(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1023.5 && unit < units.length - 1) {
    bytes /= 1024;
    unit++;
  }
  return `${unit ? bytes.toFixed(1) : bytes} ${units[unit]}`;
}

/** Format a duration with at most two units, such as "1.5 s" or "2 h 5 min". */
export function formatDuration(ms) {
  if (ms < 1000) return `${Number(ms.toPrecision(3))} ms`;
  if (ms < 60_000) return `${Number((ms / 1000).toPrecision(3))} s`;
  const units = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000]];
  const largestUnit = units.findIndex(([, unitMs]) => ms >= unitMs);
  return units.slice(largestUnit, largestUnit + 2).map(([name, unitMs]) => {
    const value = Math.floor(ms / unitMs);
    ms -= value * unitMs;
    return value ? `${value} ${name}` : "";
  }).join(" ").trim();
}

function formatAge(ms) {
  const distanceMs = Math.abs(getServerTime() - ms);
  // Our clock is too imprecise to tell whether such a time is past or future.
  if (distanceMs < 2 * CLOCK_TOLERANCE_MS) return "now";
  const [amount, largestUnit] = formatDuration(distanceMs).split(" ");
  const text = `${Math.trunc(Number(amount))} ${largestUnit}`;
  return ms > getServerTime() ? `in ${text}` : `${text} ago`;
}

/** A point in time in the user's zone, such as "today 02:30". */
export function formatDayAndTime(unixMs, withSeconds) {
  const time = new Date(unixMs);
  const toMidnight = (ms) => new Date(ms).setHours(0, 0, 0, 0);
  const daysAgo = Math.round((toMidnight(getServerTime()) - toMidnight(unixMs)) / 86_400_000);
  const day = { "-1": "tomorrow", 0: "today", 1: "yesterday" }[daysAgo] ?? dayFormat.format(time);
  return `${day} ${(withSeconds ? secondsFormat : minutesFormat).format(time)}`;
}

/** Format the label of an axis tick, with the precision that the tick interval requires. */
export function formatTick(unixMs, stepMs) {
  if (stepMs < 60_000) return secondsFormat.format(unixMs);
  if (stepMs < 86_400_000) return minutesFormat.format(unixMs);
  return dayFormat.format(unixMs);
}

/** A point in time with its age, such as "today 02:30 (2 h ago)". */
export function Time({ unixMs, withSeconds, withoutAge }) {
  if (!unixMs) return "–";
  const time = new Date(unixMs);
  const text = formatDayAndTime(unixMs, withSeconds);
  return html`<time datetime=${time.toISOString()} title=${time.toISOString()}>${text}${
    withoutAge ? "" : html`<span class="ago"> (${formatAge(unixMs)})</span>`}</time>`;
}

/** A local time without its zone, such as "2026-12-18 10:15:30". */
const formatLocalTime = (unixMs) => new Date(unixMs - 60_000 * new Date(unixMs).getTimezoneOffset())
  .toISOString().replace("T", " ").replace(/(\.000)?Z/, "");

/** A local time in a form that `--at` accepts in any zone, such as "2026-12-18 10:15:30+01:00". */
export function TargetTime({ unixMs }) {
  const time = new Date(unixMs);
  const offsetMs = -60_000 * time.getTimezoneOffset();
  const zone = `${offsetMs < 0 ? "-" : "+"}${new Date(Math.abs(offsetMs)).toISOString().slice(11, 16)}`;
  return html`<time class="target" datetime=${time.toISOString()}>${formatLocalTime(unixMs)}${zone}</time>`;
}

/** Round a period inwards to whole seconds, so that both ends can be restored. A very short one stays exact. */
export function roundInwards(startMs, endMs) {
  const rounded = [1000 * Math.ceil(startMs / 1000), 1000 * Math.floor(endMs / 1000)];
  return rounded[0] < rounded[1] ? rounded : [startMs, endMs];
}

export function RestorablePeriod({ endsMs }) {
  const [startMs, endMs] = roundInwards(...endsMs);
  return html`<${TargetTime} unixMs=${startMs} /> to <${TargetTime} unixMs=${endMs} />`;
}

// --- components

const ICON_PATHS = {
  good: "M2.5 6.5 5 9l4.5-5.5",
  note: "M6 3.2v.1M6 5.6V9",
  warn: "M6 2.8v4M6 9v.1",
  bad: "M3.2 3.2l5.6 5.6M8.8 3.2 3.2 8.8",
  verified: "M2.5 6.5 5 9l4.5-5.5",
  made: "M6 5.9v.2",
  failed: "M3.2 3.2l5.6 5.6M8.8 3.2 3.2 8.8",
  missed: "M3 6h6",
  unknown: "M4.2 4.4a1.8 1.8 0 1 1 1.8 1.9M6 9v.1",
  deleted: "M6 5.9v.2",
  running: "M6 3v3l2 1.4",
  none: "",
};

/** A status icon. Shapes differ, so that no state is conveyed by colour alone. */
export const StatusIcon = ({ status }) =>
  html`<svg class="status-icon" data-status=${status} viewBox="0 0 12 12" aria-hidden="true">
    <path d=${ICON_PATHS[status]} /></svg>`;

const ICON_BY_JOB_STATE = {
  queued: "running", running: "running", succeeded: "verified", failed: "failed", cancelled: "deleted",
};
export const JobState = ({ state }) =>
  html`<span class="nowrap"><${StatusIcon} status=${ICON_BY_JOB_STATE[state]} /> ${state}</span>`;

// The requesters that are not users.
const REQUESTER_TEXTS = new Map([["(schedule)", "scheduled"], ["(coordinator)", "automatic"], ["(anonymous)", "manual"]]);

/** Who requested a backup or snapshot, with its policy and label. */
export function Origin({ of: { policy, requested_by, label } }) {
  const requester = REQUESTER_TEXTS.get(requested_by) ?? (requested_by && `by ${requested_by}`);
  return html`<small>${[policy, requester].filter(Boolean).join(", ") || "manual"}</small>
    ${label && html`${" "}<small class="label"><strong>${label}</strong></small>`}`;
}

/** A message from the server. Text between backticks is shown as code. */
export const Message = ({ text }) =>
  text.split(/`([^`]*)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** A long message, such as an error, that is collapsed by default. */
export const Details = ({ text }) =>
  text && html`<details class="more"><summary>Details</summary><p><${Message} text=${text} /></p></details>`;

/** A sentence from the server. Each part is a string, a timestamp, or a pair of timestamps (a restorable period). */
const Sentence = ({ parts }) => parts.map((part) => {
  if (Array.isArray(part)) return html`<${RestorablePeriod} endsMs=${part} />`;
  return typeof part === "number" ? html`<${Time} unixMs=${part} />` : html`<${Message} text=${part} />`;
});

/** Return the headline for a failed request. Outages are not explained here, because they appear as conditions. */
function describeError({ status, message, reason }) {
  if (reason === PROXY_ANSWER) return message;
  return status === 0 || status >= 500 ? "Currently unknown." : summarizeError(message);
}

export const isDatabaseAbsent = (error) => ["DATABASE_NOT_AT_POINT", "DATABASE_NOT_IN_SNAPSHOT"].includes(error?.reason);

/** Return the severity of a resource, which selects its status icon. */
export function getLevel({ data, error } = {}) {
  if (!error) return data?.answer?.level;
  // A permission error, or a database that did not exist at the chosen time, is not a cluster problem.
  return error.status === 403 || isDatabaseAbsent(error) ? "note" : "bad";
}

/** The header of a view: its question and the server's answer. After an error, the last answer is marked as stale. */
export function Headline({ question, resource, children }) {
  const { data, error, fetchedMs } = resource;
  const answer = data?.answer;
  const level = getLevel(resource) ?? "none";
  return html`
    <header class="headline" data-level=${level}>
      <h1>${question}</h1>
      ${error && html`<p class="first"><${StatusIcon} status=${level} />
        <span><${Message} text=${describeError(error)} /></span></p>
        <${Details} text=${error.message} />
        ${fetchedMs && html`<p class="stale">Last updated <${Time} unixMs=${fetchedMs} withSeconds />.</p>`}`}
      ${answer && html`<p class=${error ? "stale" : "first"}>
        ${!error && html`<${StatusIcon} status=${level} />`}<span><${Sentence} parts=${answer.parts} /></span></p>
        ${answer.notes.length > 0 && html`<ul class="notes">
          ${answer.notes.map((note) => html`<li><${Sentence} parts=${note} /></li>`)}</ul>`}
        ${!error && html`<${Details} text=${answer.detail} />`}`}
      ${!answer && !error && html`<p class="first wait"><span>Loading …</span></p>`}
      ${children}
    </header>`;
}

/** A table header. Prefix a name with ">" to mark its column as numeric. */
export function TableHead({ names }) {
  const head = useRef();
  const titles = names.map((name) => name.replace(/^>/, ""));
  // On a phone the columns are stacked, so each cell needs its own copy of the column title.
  useLayoutEffect(() => {
    for (const cell of head.current.parentElement.querySelectorAll(":scope > tbody > tr > td:not([colspan])")) {
      cell.dataset.title = titles[cell.cellIndex];
    }
  });
  return html`<thead class="titles" ref=${head}><tr>${titles.map((title, index) =>
    html`<th class=${title === names[index] ? "" : "number"}>${title}</th>`)}</tr></thead>`;
}

/** A time input that passes 0 to `onChoose` when cleared. The server parses it, so it accepts the forms of `--at`. */
export function TimeField({ label, unixMs, onChoose }) {
  async function chooseTime({ target }) {
    const text = target.value;
    const query = new URLSearchParams({ text, zone: timeZone });
    const parsed = text.trim() ? await fetchJson(`time?${query}`).catch((error) => ({ error })) : { time_ms: 0 };
    // The user has typed on in the meantime.
    if (target.value !== text) return;
    target.setCustomValidity(parsed.error?.message ?? "");
    if (target.reportValidity()) onChoose(parsed.time_ms);
  }
  function confirmWithEnter(event) {
    if (event.key !== "Enter") return;
    // Otherwise an enclosing form would be submitted with the previous time.
    event.preventDefault();
    event.target.blur();
  }
  return html`<label>${label} <input key=${unixMs || 0} size="22" placeholder="YYYY-MM-DD hh:mm:ss"
    defaultValue=${unixMs ? formatLocalTime(unixMs) : ""} onChange=${chooseTime} onKeyDown=${confirmWithEnter} /></label>`;
}

/** A command for the terminal, with a button that copies it. */
export function CopyableCommand({ text }) {
  const [copied, setCopied] = useState(false);
  async function copyText() {
    await navigator.clipboard.writeText(text);
    setCopied(true);
    setTimeout(() => setCopied(false), 2000);
  }
  if (!text) return null;
  // A line must not break between the dashes and the name of an option.
  const parts = text.split(/(--[a-z-]+)/).map((part, index) =>
    (index % 2 ? html`<span class="nowrap">${part}</span>` : part));
  // Browsers provide the clipboard API only on localhost or over HTTPS.
  return html`<div class="command"><code>${parts}</code>
    ${navigator.clipboard &&
      html`<button type="button" onClick=${copyText}>${copied ? "Copied" : "Copy"}</button>`}</div>`;
}
