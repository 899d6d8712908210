// What all views share: requests, times and sizes as text, and the line with the answer.

import { html, useEffect, useState } from "./vendor/preact.js";

export class RequestError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

let ahead = 0;

/** The time of `quiesce web`. The clock of this browser may be wrong. */
export const now = () => Date.now() + ahead;

/** Ask `quiesce web` for JSON. Without a body it is a GET request. Throws RequestError. */
export async function ask(path, body, method = body === undefined ? "GET" : "POST") {
  let response;
  try {
    response = await fetch(`status/${path}`, { method, body: body && JSON.stringify(body) });
  } catch {
    throw new RequestError(0, "`quiesce web` does not answer.");
  }
  // The header has whole seconds.
  const difference = Date.parse(response.headers.get("date")) - Date.now();
  ahead = Math.abs(difference) > 2000 ? difference : 0;
  if (response.status === 204) return null;
  const content = await response.json().catch(() => ({}));
  if (response.ok) return content;
  const message = content.message ?? `The answer has the status ${response.status}.`;
  throw new RequestError(response.status, message);
}

/** Ask every `seconds` seconds while the page is visible. After an error, `data` is the last good answer. */
export function useData(path, seconds) {
  const [state, setState] = useState({ path });
  useEffect(() => {
    let timer = 0;
    let ended = false;
    async function load() {
      clearTimeout(timer);
      const next = await ask(path).then(
        (data) => () => ({ path, data, at: now() }),
        (error) => (before) => ({ ...(before.path === path ? before : { path }), error }),
      );
      if (ended) return;
      setState(next);
      clearTimeout(timer);
      if (seconds && !document.hidden) timer = setTimeout(load, seconds * 1000);
    }
    const wake = () => document.hidden || load();
    if (path !== null) {
      load();
      document.addEventListener("visibilitychange", wake);
    }
    return () => {
      ended = true;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", wake);
    };
  }, [path, seconds]);
  return state.path === path ? state : {};
}

// --- text

const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit" });
const exactClock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const dayAndMonth = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const weekday = new Intl.DateTimeFormat("en-GB", { weekday: "short", day: "numeric", month: "short", timeZone: "UTC" });
const count = new Intl.NumberFormat("en-GB");

/** The first clause of an error. The rest says why, and what to do. */
export const brief = (message) => `${message.split(/: |\. /)[0].replace(/\.$/, "")}.`;
export const number = (value) => count.format(value);
export const dateText = (isoDate) => weekday.format(new Date(isoDate));

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; bytes >= 1023.5 && unit < 4; unit++) bytes /= 1024;
  return `${unit ? bytes.toFixed(1) : bytes} ${units[unit]}`;
}

export function duration(ms) {
  if (ms < 1000) return `${Number(ms.toPrecision(3))} ms`;
  if (ms < 60_000) return `${Number((ms / 1000).toPrecision(3))} s`;
  const units = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000]];
  const first = units.findIndex(([, length]) => ms >= length);
  return units.slice(first, first + 2).map(([name, length]) => {
    const value = Math.floor(ms / length);
    ms -= value * length;
    return value ? `${value} ${name}` : "";
  }).join(" ").trim();
}

function ago(ms) {
  const distance = Math.abs(now() - ms);
  const text = duration(Math.max(distance, 1000)).split(" ").slice(0, 2).join(" ").replace(/\.\d+/, "");
  return ms > now() ? `in ${text}` : `${text} ago`;
}

/** A point in time in the user's zone, such as "today 02:30 (2 h ago)". */
export function Time({ at, exact, plain }) {
  if (!at) return "–";
  const time = new Date(at);
  const days = Math.round((new Date(now()).setHours(0, 0, 0, 0) - new Date(at).setHours(0, 0, 0, 0)) / 86_400_000);
  const day = { "-1": "tomorrow", 0: "today", 1: "yesterday" }[days] ?? dayAndMonth.format(time);
  const text = `${day} ${(exact ? exactClock : clock).format(time)}`;
  return html`<time datetime=${time.toISOString()} title=${time.toISOString()}>${text}${
    plain ? "" : html`<span class="ago"> (${ago(at)})</span>`}</time>`;
}

// --- components

const MARKS = {
  good: "M2.5 6.5 5 9l4.5-5.5",
  note: "M6 3.2v.1M6 5.6V9",
  warn: "M6 2.8v4M6 9v.1",
  bad: "M3.2 3.2l5.6 5.6M8.8 3.2 3.2 8.8",
  verified: "M2.5 6.5 5 9l4.5-5.5",
  made: "M6 5.9v.2",
  failed: "M3.2 3.2l5.6 5.6M8.8 3.2 3.2 8.8",
  missed: "M3 6h6",
  deleted: "M6 5.9v.2",
  running: "M6 3v3l2 1.4",
  none: "",
};

/** A small sign, so that no state depends on its colour alone. */
export const Mark = ({ is }) =>
  html`<svg class="mark" data-is=${is} viewBox="0 0 12 12" aria-hidden="true"><path d=${MARKS[is]} /></svg>`;

const Parts = ({ parts }) => parts.map((part) => (typeof part === "number" ? html`<${Time} at=${part} />` : part));

/** The question of a view, and its answer. */
export function Answer({ question, state, children }) {
  const { data, error, at } = state;
  const answer = data?.answer;
  const level = error ? "bad" : answer?.level ?? "none";
  return html`
    <header class="answer" data-level=${level}>
      <h1>${question}</h1>
      ${error && html`<p class="first"><${Mark} is="bad" /><span>${brief(error.message)}</span></p>
        <p class="old">${error.message}</p>
        ${at && html`<p class="old">What follows is from <${Time} at=${at} exact />.</p>`}`}
      ${answer && html`<p class=${error ? "old" : "first"}>
        ${!error && html`<${Mark} is=${level} />`}<span><${Parts} parts=${answer.parts} /></span></p>
        ${answer.notes.length > 0 && html`<ul class="notes">
          ${answer.notes.map((note) => html`<li><${Parts} parts=${note} /></li>`)}</ul>`}`}
      ${!answer && !error && html`<p class="first wait"><span>Asking the cluster …</span></p>`}
      ${children}
    </header>`;
}

/** The head of a table. The name of a column with numbers begins with ">". */
export const Head = ({ names }) => html`<thead><tr>${names.map((name) =>
  html`<th class=${name[0] === ">" ? "number" : ""}>${name.replace(/^>/, "")}</th>`)}</tr></thead>`;

/** A command for the terminal, with a button that copies it. */
export function Command({ text }) {
  const [copied, setCopied] = useState(false);
  async function copy() {
    await navigator.clipboard.writeText(text);
    setCopied(true);
    setTimeout(() => setCopied(false), 2000);
  }
  // Browsers offer the clipboard only to pages from this machine or with HTTPS.
  return html`<div class="command"><code tabindex="0">${text}</code>
    ${navigator.clipboard && html`<button type="button" onClick=${copy}>${copied ? "Copied" : "Copy"}</button>`}</div>`;
}
