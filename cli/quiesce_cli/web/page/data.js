// What is in my database? And any query, as a table, as JSON, as a graph, or explained. Now, or in the past.
//
// In addresses, a source is a live database, `shop`, a database in a snapshot, `shop@SNAPSHOT@REPOSITORY`, or one at a
// time: `shop@at:2026-12-18T09:15:30.000Z@REPOSITORY`. Without `shop`, it is the first database that existed then.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { Changes } from "./changes.js";
import {
  Headline, Message, TableHead, TimeField, fetchJson, formatDayAndTime, formatNumber, isDatabaseAbsent, usePolling,
} from "./common.js";
import { Graph } from "./graph.js";

const PREVIEW_RECORDS = 50;
const MAX_CELL_LENGTH = 160;
const MODES = { table: "Table", json: "JSON", graph: "Graph", explain: "Explain" };
const HIDDEN_FIELDS = new Set(["@type", "@fieldTypes", "@version"]);
// No object, because a field may have the name of an inherited property, such as `constructor`.
const COLUMN_TITLES = new Map([["@rid", "Record"], ["@class", "Class"]]);
export const buildHash = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;
const TIME_PREFIX = "@at:";
/** Return the time in the suffix of a source, in Unix milliseconds. NaN: it has none. */
const parseSuffixTime = (suffix) => Date.parse(/^@at:(\d{4}-[^@]*)@/.exec(suffix)?.[1]);
const describeState = (suffix) => (suffix.startsWith(TIME_PREFIX) ? "at that time" : "in the snapshot");
const buildSelect = ({ name }) => `SELECT FROM ${/^\w+$/.test(name) ? name : `\`${name}\``}`;

function formatCell(value) {
  const text = typeof value === "string" ? value : (value ?? null) === null ? "" : JSON.stringify(value);
  return text.length > MAX_CELL_LENGTH ? `${text.slice(0, MAX_CELL_LENGTH)}…` : text;
}

function Cell({ name, value, database }) {
  const cssClass = typeof value === "number" ? "number" : "";
  if (name !== "@rid" || typeof value !== "string") return html`<td class=${cssClass}>${formatCell(value)}</td>`;
  return html`<td><a href=${buildHash("query", database, "graph", `SELECT FROM ${value}`)}>${value}</a></td>`;
}

function ResultTable({ rows, database }) {
  const names = [...new Set(rows.flatMap(Object.keys))].filter((name) => !HIDDEN_FIELDS.has(name));
  if (!rows.length) return null;
  return html`<div class="scroll"><table>
    <thead><tr>${names.map((name) => html`<th>${COLUMN_TITLES.get(name) ?? name}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr>${names.map((name) =>
      html`<${Cell} name=${name} value=${Object.hasOwn(row, name) ? row[name] : null} database=${database} />`)}</tr>`)}</tbody>
  </table></div>`;
}

/** Run a statement, show its result, and pass its size and duration, or its error, to `onDone`. */
function QueryResult({ database, statement, mode, onDone }) {
  const [rows, setRows] = useState(null);
  const isExplain = mode === "explain";
  useEffect(() => {
    let cancelled = false;
    setRows(null);
    if (mode === "graph") return undefined;
    fetchJson(`query/${encodeURIComponent(database)}`,
      { command: isExplain ? `EXPLAIN ${statement}` : statement }).then(
      (response) => {
        if (cancelled) return;
        setRows(response.result);
        onDone({ count: response.result.length, ms: response.elapsedMs });
      },
      (error) => cancelled || onDone({ error }),
    );
    return () => { cancelled = true; };
  }, [database, statement, isExplain, mode === "graph"]);
  if (mode === "graph") return html`<${Graph} database=${database} statement=${statement} onDone=${onDone} />`;
  if (rows === null) return null;
  if (isExplain) return html`<pre tabindex="0">${rows[0]?.executionPlanAsString}</pre>`;
  if (mode === "json") return html`<pre tabindex="0">${JSON.stringify(rows, null, 2)}</pre>`;
  return html`<${ResultTable} rows=${rows} database=${database} />`;
}

export const Options = ({ names, selected }) =>
  names.map((name) => html`<option key=${name} value=${name} selected=${name === selected}>${name}</option>`);
const buildHeadline = (level, text, ...notes) => ({ data: { answer: { level, parts: [text], notes } } });
export const NO_DATABASE = buildHeadline("note", "There is no database.", ["Create one: `quiesce databases create shop`"]);

/** The sources that the user may read. `name` is the one in the address, or else the first that is not `absent`. */
export function useSources(requested = "", absent = []) {
  const databases = usePolling("databases", 0);
  const listing = usePolling("readable-snapshots", 0);
  const snapshots = (listing.data?.snapshots ?? [])
    .map((snapshot) => ({ ...snapshot, suffix: `@${snapshot.id}@${snapshot.repository}` }));
  const liveNames = databases.data?.databases ?? [];
  const knownNames = [...new Set([...liveNames, ...snapshots.flatMap((snapshot) => snapshot.databases)])];
  function listNames(wanted) {
    if (!wanted) return liveNames;
    // Only the changes say which databases existed at a time. So all that are known are offered.
    if (wanted.startsWith(TIME_PREFIX)) return knownNames;
    return snapshots.find((snapshot) => snapshot.suffix === wanted)?.databases ?? [];
  }
  const candidates = listNames(requested);
  const firstName = candidates.find((candidate) => !absent.includes(candidate + requested)) ?? candidates.at(-1);
  const name = /^[^@]/.test(requested) ? requested : firstName ? firstName + requested : "";
  const [database] = name.split("@");
  const suffix = name.slice(database.length);
  /** The source for the values of the menus. A database that did not exist at that time gives way to another one. */
  function choose(wantedDatabase, wantedSuffix) {
    const names = listNames(wantedSuffix);
    return (names.includes(wantedDatabase) ? wantedDatabase : names[0] ?? wantedDatabase) + wantedSuffix;
  }
  return { databases, listing, snapshots, name, database, suffix, names: listNames(suffix), knownNames, choose };
}

function SourceMenus({ sources: { listing, snapshots, database, suffix, names, choose }, onChoose }) {
  const isListed = !suffix || snapshots.some((snapshot) => snapshot.suffix === suffix);
  function chooseTime(unixMs) {
    const repository = suffix.split("@")[2] ?? snapshots[0]?.repository ?? "default";
    onChoose(unixMs ? `${database}${TIME_PREFIX}${new Date(unixMs).toISOString()}@${repository}` : choose(database, ""));
  }
  const unreadable = listing.data?.unreadable ?? [];
  const warning = listing.error ? "The snapshots are not known at the moment."
    : unreadable.length > 0 && `Cannot read the snapshots in: ${unreadable.join(", ")}.`;
  return html`
    ${database && html`<label>Database <select onChange=${(event) => onChoose(event.target.value + suffix)}>
      <${Options} names=${names.includes(database) ? names : [database, ...names]} selected=${database} />
    </select></label>`}
    ${(snapshots.length > 0 || suffix) && html`<label>As of <select
      onChange=${(event) => onChoose(choose(database, event.target.value))}>
      <option value="" selected=${!suffix}>now</option>
      ${!isListed && html`<option value=${suffix} selected>${suffix.startsWith(TIME_PREFIX)
        ? "this time" : `snapshot ${suffix.split("@")[1]}`}</option>`}
      ${snapshots.map((snapshot) => html`<option key=${snapshot.id} value=${snapshot.suffix}
        selected=${snapshot.suffix === suffix}>snapshot of ${formatDayAndTime(snapshot.time_ms, true)}</option>`)}
    </select></label>
    <${TimeField} label="Time" unixMs=${parseSuffixTime(suffix)} onChoose=${chooseTime} />`}
    ${warning && html`<small>${warning}</small>`}`;
}

export function DatabaseView({ route: [source, className] }) {
  const [absent, setAbsent] = useState([]);
  const sources = useSources(source, absent);
  const { databases, name, suffix } = sources;
  // A snapshot never changes.
  const schema = usePolling(name ? `database/${encodeURIComponent(name)}` : null, suffix ? 0 : 10);
  useEffect(() => { if (isDatabaseAbsent(schema.error)) setAbsent([...absent, name]); }, [schema.error]);
  const [queryError, setQueryError] = useState();
  const classes = schema.data?.classes ?? [];
  const point = schema.data?.point;
  const expandedClass = classes.find((schemaClass) => schemaClass.name === className);
  const headline = name ? schema : databases.data ? NO_DATABASE : databases;
  return html`
    <${Headline} question=${suffix ? "What was in my database?" : "What is in my database?"} resource=${headline} />
    <div class="choice menus"><${SourceMenus} sources=${sources}
      onChoose=${(chosen) => { location.hash = buildHash("data", chosen); }} /></div>
    ${point && html`<p class="facts">Log position ${point.position}, from snapshot ${point.snapshot_id}.</p>
      ${point.warnings.map((text) => html`<p role="alert"><${Message} text=${`Warning: ${text}.`} /></p>`)}`}
    ${suffix && schema.data && html`<${Changes} key=${name} source=${name} records=${schema.data.records} />
      <h2>Classes ${describeState(suffix)}</h2>`}
    ${classes.length > 0 && html`<div class="scroll"><table class="wide">
      <${TableHead} names=${["Class", "Extends", ">Records", "Properties", "Indexes"]} />
      <tbody>${classes.map((schemaClass) => html`<tr key=${schemaClass.name}>
        <th scope="row"><a
          href=${schemaClass === expandedClass ? buildHash("data", name) : buildHash("data", name, schemaClass.name)}
          aria-expanded=${schemaClass === expandedClass}>${schemaClass.name}</a> <small>${schemaClass.kind}</small></th>
        <td>${schemaClass.superClasses.join(", ")}</td><td class="number">${formatNumber(schemaClass.records)}</td>
        <td>${(schemaClass.properties ?? []).map((property) => property.name).join(", ")}</td>
        <td>${(schemaClass.indexes ?? []).map((index) => index.fields.join(" + ")).join(", ")}</td></tr>
        ${schemaClass === expandedClass && html`<tr key=${`${schemaClass.name} records`}><td colspan="5" class="inside">
          ${queryError && html`<p role="alert"><${Message} text=${queryError.message} /></p>`}
          <${QueryResult} database=${name} statement=${`${buildSelect(schemaClass)} LIMIT ${PREVIEW_RECORDS}`}
            mode="table"
            onDone=${({ error }) => setQueryError(error)} />
          <p class="facts"><a href=${buildHash("query", name, "table", buildSelect(schemaClass))}>Query this class</a>
            ${schemaClass.kind &&
              html` · <a
                href=${buildHash("query", name, "graph", `${buildSelect(schemaClass)} LIMIT ${PREVIEW_RECORDS}`)}>
              Show it as a graph</a>`}</p></td></tr>`}`)}
      </tbody></table></div>`}`;
}

export function QueryView({ route: [source, mode = "table", statement = ""] }) {
  const sources = useSources(source);
  const { name } = sources;
  const form = useRef();
  const [lastOutcome, setLastOutcome] = useState();
  const [repeats, setRepeats] = useState(0);
  const runKey = JSON.stringify([name, mode, statement, repeats]);
  const outcome = lastOutcome?.runKey === runKey ? lastOutcome : undefined;
  function runQuery(chosen) {
    const fields = Object.fromEntries(new FormData(form.current));
    const previousHash = location.hash;
    location.hash = buildHash("query", chosen, fields.mode, fields.statement.trim());
    if (location.hash === previousHash) setRepeats(repeats + 1);
  }
  function submitQuery(event) {
    event.preventDefault();
    runQuery(name);
  }
  const [singular, plural] = mode === "graph" ? ["vertex", "vertices"] : ["row", "rows"];
  const elapsedText = outcome?.ms === undefined ? "" : ` in ${Math.round(outcome.ms)} ms`;
  let headline = {};
  if (!statement) headline = buildHeadline("none", "Write a SELECT, and press Ctrl+Enter. Changes are refused.");
  else if (outcome?.error) headline = buildHeadline("bad", "The query failed.", [outcome.error.message]);
  else if (outcome && mode === "explain") headline = buildHeadline("good", "The plan of the query. It was not run.");
  else if (outcome) {
    const noun = outcome.count === 1 ? singular : plural;
    headline = buildHeadline("good", `${formatNumber(outcome.count)} ${noun}${elapsedText}.`);
  }
  return html`
    <${Headline} question=${`What does this query return${sources.suffix ? ` ${describeState(sources.suffix)}` : ""}?`}
      resource=${headline} />
    <form class="query" ref=${form} onSubmit=${submitQuery}>
      <textarea name="statement" aria-label="Query" rows="3" spellcheck="false" key=${statement}
        defaultValue=${statement}
        onKeyDown=${(event) =>
          event.key === "Enter" && (event.ctrlKey || event.metaKey) && submitQuery(event)}></textarea>
      <div><${SourceMenus} sources=${sources} onChoose=${runQuery} />
        <fieldset><legend class="visually-hidden">Result</legend>${Object.entries(MODES).map(([key, title]) => html`
          <label><input type="radio" name="mode" value=${key} checked=${key === mode}
            onChange=${submitQuery} /><span>${title}</span></label>`)}</fieldset>
        <button class="primary" type="submit">Run</button></div>
    </form>
    ${statement && name &&
      html`<${QueryResult} key=${runKey} database=${name} statement=${statement} mode=${mode}
        onDone=${(result) => setLastOutcome({ ...result, runKey })} />`}`;
}
