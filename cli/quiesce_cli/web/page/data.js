// The Data view, which lists the classes of a database, and the Query view. Both can read live data or backups.
//
// A source in the URL selects the data. It is a database name with an optional suffix:
//   shop                                          the live database
//   shop@SNAPSHOT@REPOSITORY                      the database in a snapshot
//   shop@at:2026-12-18T09:15:30.000Z@REPOSITORY   the database at a point in time, or at a restore point with this name
// A suffix without a name selects the first database that existed at that point.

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
// A Map instead of an object, because a field may be named like an inherited property, such as `constructor`.
const COLUMN_TITLES = new Map([["@rid", "Record"], ["@class", "Class"]]);
export const buildHash = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;
const TIME_PREFIX = "@at:";
/** Return the time that this page has put into a source suffix, as Unix milliseconds. Any other suffix gives NaN. */
const parseSuffixTime = (suffix) => Date.parse(/^@at:(\d{4}-\d\d-\d\dT[\d:.]+Z)@/.exec(suffix)?.[1]);
const describeState = (suffix) => (suffix.startsWith(TIME_PREFIX) ? "at that time" : "in the snapshot");
const buildSelect = ({ name }) => `SELECT FROM ${/^\w+$/.test(name) ? name : `\`${name}\``}`;

function formatCell(value) {
  if (value === null || value === undefined) return "";
  const text = typeof value === "string" ? value : JSON.stringify(value);
  return text.length > MAX_CELL_LENGTH ? `${text.slice(0, MAX_CELL_LENGTH)}…` : text;
}

function Cell({ name, value, database }) {
  const cssClass = typeof value === "number" ? "number" : "";
  if (name !== "@rid" || typeof value !== "string") return html`<td class=${cssClass}>${formatCell(value)}</td>`;
  return html`<td><a href=${buildHash("query", database, "graph", `SELECT FROM ${value}`)}>${value}</a></td>`;
}

/** The repository, cluster and time of data that was read from a backup. */
const DataOrigin = ({ origin }) => origin?.text && html`<p class="facts">Recovery point: ${origin.text}.</p>`;

function ResultTable({ rows, database }) {
  const names = [...new Set(rows.flatMap(Object.keys))].filter((name) => !HIDDEN_FIELDS.has(name));
  if (!rows.length) return null;
  return html`<div class="scroll"><table>
    <thead><tr>${names.map((name) => html`<th>${COLUMN_TITLES.get(name) ?? name}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr>${names.map((name) =>
      html`<${Cell} name=${name} value=${Object.hasOwn(row, name) ? row[name] : null} database=${database} />`)}</tr>`)}</tbody>
  </table></div>`;
}

/** Run a statement and show its result in `mode`. `onDone` receives the row count and duration, or the error. */
function QueryResult({ database, statement, mode, onDone }) {
  const [rows, setRows] = useState(null);
  const isExplain = mode === "explain";
  useEffect(() => {
    let cancelled = false;
    setRows(null);
    // The Graph component sends its own request.
    if (mode === "graph") return undefined;
    const command = isExplain ? `EXPLAIN ${statement}` : statement;
    fetchJson(`query/${encodeURIComponent(database)}`, { command }).then(
      (response) => {
        if (cancelled) return;
        setRows(response.result);
        onDone({ count: response.result.length, ms: response.elapsedMs, origin: response.origin });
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
const NO_DATABASE = buildHeadline("note", "There is no database.", ["Create one: `quiesce databases create shop`"]);
/** Return the headline when no database is selected: none exists, or the list is still loading or failed to load. */
export const getEmptyHeadline = (databases) => (databases.data ? NO_DATABASE : databases);

/**
 * Load the databases and snapshots that the user may read, and resolve the source that the URL `requested`.
 *
 * In the result, `name` is the selected source: `database` followed by `suffix`, which identifies a snapshot or time
 * and is empty for live data. If `requested` omits the database, the first source not listed in `absent` is selected.
 */
export function useSources(requested = "", absent = []) {
  const databases = usePolling("databases", 0);
  const listing = usePolling("readable-snapshots", 0);
  const snapshots = (listing.data?.snapshots ?? [])
    .map((snapshot) => ({ ...snapshot, suffix: `@${snapshot.id}@${snapshot.repository}` }));
  const liveNames = databases.data?.databases ?? [];
  const knownNames = [...new Set([...liveNames, ...snapshots.flatMap((snapshot) => snapshot.databases)])];

  /** Return the database names to offer for a suffix. */
  function listNames(wantedSuffix) {
    if (!wantedSuffix) return liveNames;
    // Only the coordinator knows which databases a time or a label stands for, so offer all known names.
    return snapshots.find((snapshot) => snapshot.suffix === wantedSuffix)?.databases ?? knownNames;
  }

  let name = requested;
  const omitsDatabase = !requested || requested.startsWith("@");
  if (omitsDatabase) {
    const candidates = listNames(requested);
    const firstName = candidates.find((candidate) => !absent.includes(candidate + requested)) ?? candidates.at(-1);
    name = firstName ? firstName + requested : "";
  }
  const [database] = name.split("@");
  const suffix = name.slice(database.length);

  /** Return the source for a menu selection. If the database did not exist then, use the first one that did. */
  function choose(wantedDatabase, wantedSuffix) {
    const names = listNames(wantedSuffix);
    return (names.includes(wantedDatabase) ? wantedDatabase : names[0] ?? wantedDatabase) + wantedSuffix;
  }
  return { databases, listing, snapshots, name, database, suffix, names: listNames(suffix), knownNames, choose };
}

/** The controls that select a database, and a snapshot or time. `onChoose` receives the new source. */
function SourceMenus({ sources: { listing, snapshots, database, suffix, names, choose }, onChoose }) {
  const isListed = !suffix || snapshots.some((snapshot) => snapshot.suffix === suffix);
  function chooseTime(unixMs) {
    const repository = suffix.split("@").at(-1) || (snapshots[0]?.repository ?? "default");
    onChoose(unixMs ? `${database}${TIME_PREFIX}${new Date(unixMs).toISOString()}@${repository}` : choose(database, ""));
  }
  const unreadable = listing.data?.unreadable ?? [];
  const warning = listing.error ? "The snapshot list is currently unavailable."
    : unreadable.length > 0 && `Cannot read the snapshots in: ${unreadable.join(", ")}.`;
  return html`
    ${database && html`<label>Database <select onChange=${(event) => onChoose(event.target.value + suffix)}>
      <${Options} names=${names.includes(database) ? names : [database, ...names]} selected=${database} />
    </select></label>`}
    ${(snapshots.length > 0 || suffix) && html`<label>As of <select
      onChange=${(event) => onChoose(choose(database, event.target.value))}>
      <option value="" selected=${!suffix}>now</option>
      ${!isListed && html`<option value=${suffix} selected>${suffix.startsWith(TIME_PREFIX)
        ? "this time" : `snapshot ${suffix.slice(1, suffix.lastIndexOf("@"))}`}</option>`}
      ${snapshots.map((snapshot) => html`<option key=${snapshot.id} value=${snapshot.suffix}
        selected=${snapshot.suffix === suffix}>snapshot of ${formatDayAndTime(snapshot.time_ms, true)}${
          snapshot.label && ` (${snapshot.label})`}</option>`)}
    </select></label>
    <${TimeField} label="Time" unixMs=${parseSuffixTime(suffix)} onChoose=${chooseTime} />`}
    ${warning && html`<small>${warning}</small>`}`;
}

/** List the classes of a database, and preview the records of `className`. For a backup, also show what changed. */
export function DatabaseView({ route: [source, className] }) {
  const [absent, setAbsent] = useState([]);
  const sources = useSources(source, absent);
  const { databases, name, suffix } = sources;
  // Only live data is polled, because a backup never changes.
  const schema = usePolling(name ? `database/${encodeURIComponent(name)}` : null, suffix ? 0 : 10);
  // If the database did not exist at the chosen point, let `useSources` try the next one.
  useEffect(() => { if (isDatabaseAbsent(schema.error)) setAbsent([...absent, name]); }, [schema.error]);
  const [queryError, setQueryError] = useState();
  const classes = schema.data?.classes ?? [];
  const point = schema.data?.point;
  const expandedClass = classes.find((schemaClass) => schemaClass.name === className);
  const headline = name ? schema : getEmptyHeadline(databases);
  return html`
    <${Headline} question=${suffix ? "What was in my database?" : "What is in my database?"} resource=${headline} />
    <div class="choice menus"><${SourceMenus} sources=${sources}
      onChoose=${(chosen) => { location.hash = buildHash("data", chosen); }} /></div>
    <${DataOrigin} origin=${schema.data?.origin} />
    ${point?.warnings.map((text) => html`<p role="alert"><${Message} text=${`Warning: ${text}.`} /></p>`)}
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

/** Return the headline of the Query view. `outcome` is undefined while the query is running. */
function buildQueryHeadline(statement, mode, outcome) {
  if (!statement) return buildHeadline("none", "Enter a SELECT and press Ctrl+Enter. Queries are read-only.");
  if (!outcome) return {};
  if (outcome.error) return buildHeadline("bad", "The query failed.", [outcome.error.message]);
  if (mode === "explain") return buildHeadline("good", "This is the query plan. The query was not run.");

  const [singular, plural] = mode === "graph" ? ["vertex", "vertices"] : ["row", "rows"];
  const noun = outcome.count === 1 ? singular : plural;
  const elapsedText = outcome.ms === undefined ? "" : ` in ${Math.round(outcome.ms)} ms`;
  return buildHeadline("good", `${formatNumber(outcome.count)} ${noun}${elapsedText}.`);
}

/** A query editor with its result. The query is stored in the URL, so running it means navigating to that URL. */
export function QueryView({ route: [source, mode = "table", statement = ""] }) {
  const sources = useSources(source);
  const { name } = sources;
  const form = useRef();
  const [lastOutcome, setLastOutcome] = useState();
  const [repeats, setRepeats] = useState(0);
  // Identifies one execution. A new key reruns the query and invalidates the previous outcome.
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

  const headline = buildQueryHeadline(statement, mode, outcome);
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
    <${DataOrigin} origin=${outcome?.origin} />
    ${statement && name &&
      html`<${QueryResult} key=${runKey} database=${name} statement=${statement} mode=${mode}
        onDone=${(result) => setLastOutcome({ ...result, runKey })} />`}`;
}
