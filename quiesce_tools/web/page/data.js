// What is in my database? And any query, as a table, as JSON, as a graph, or explained.

import { html, useEffect, useState } from "./vendor/preact.js";
import { Headline, Message, TableHead, fetchJson, formatNumber, usePolling } from "./common.js";
import { Graph } from "./graph.js";

const PREVIEW_RECORDS = 50;
const MAX_CELL_LENGTH = 160;
const MODES = { table: "Table", json: "JSON", graph: "Graph", explain: "Explain" };
const HIDDEN_FIELDS = new Set(["@type", "@fieldTypes", "@version"]);
const COLUMN_TITLES = { "@rid": "Record", "@class": "Class" };
const buildHash = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;
const buildSelect = ({ name }) => `SELECT FROM ${/^\w+$/.test(name) ? name : `\`${name}\``}`;

function formatCell(value) {
  const text = typeof value === "string" ? value : (value ?? null) === null ? "" : JSON.stringify(value);
  return text.length > MAX_CELL_LENGTH ? `${text.slice(0, MAX_CELL_LENGTH)}…` : text;
}

function Cell({ name, value, database }) {
  const cssClass = typeof value === "number" ? "number" : "";
  if (name !== "@rid" || !value) return html`<td class=${cssClass}>${formatCell(value)}</td>`;
  return html`<td><a href=${buildHash("query", database, "graph", `SELECT FROM ${value}`)}>${value}</a></td>`;
}

function ResultTable({ rows, database }) {
  const names = [...new Set(rows.flatMap(Object.keys))].filter((name) => !HIDDEN_FIELDS.has(name));
  if (!rows.length) return null;
  return html`<div class="scroll"><table>
    <${TableHead} names=${names.map((name) => COLUMN_TITLES[name] ?? name)} />
    <tbody>${rows.map((row) => html`<tr>${names.map((name) =>
      html`<${Cell} name=${name} value=${row[name]} database=${database} />`)}</tr>`)}</tbody>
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

const Options = ({ names, selected }) =>
  names.map((name) => html`<option key=${name} value=${name} selected=${name === selected}>${name}</option>`);
const buildHeadline = (level, text, ...notes) => ({ data: { answer: { level, parts: [text], notes } } });

export function DatabaseView({ route: [database, className] }) {
  const databases = usePolling("databases", 0);
  const names = databases.data?.databases ?? [];
  const name = database || names[0];
  const schema = usePolling(name ? `database/${encodeURIComponent(name)}` : null, 10);
  const [queryError, setQueryError] = useState();
  const classes = schema.data?.classes ?? [];
  const expandedClass = classes.find((schemaClass) => schemaClass.name === className);
  const noDatabase = buildHeadline("note", "There is no database.", ["Create one: `quiesce databases create shop`"]);
  const headline = name ? schema : databases.data ? noDatabase : databases;
  return html`
    <${Headline} question="What is in my database?" resource=${headline} />
    ${name && html`<label class="choice">Database <select
      onChange=${(event) => { location.hash = buildHash("data", event.target.value); }}>
      <${Options} names=${names} selected=${name} /></select></label>`}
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

export function QueryView({ route: [database, mode = "table", statement = ""] }) {
  const databases = usePolling("databases", 0);
  const names = databases.data?.databases ?? [];
  const name = database || names[0] || "";
  const [lastOutcome, setLastOutcome] = useState();
  const [repeats, setRepeats] = useState(0);
  const runKey = JSON.stringify([name, mode, statement, repeats]);
  const outcome = lastOutcome?.runKey === runKey ? lastOutcome : undefined;
  function submitQuery(event) {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.target.closest("form")));
    // Until the databases are known, the form has none.
    const previousHash = location.hash;
    location.hash = buildHash("query", fields.database ?? name, fields.mode, fields.statement.trim());
    if (location.hash === previousHash) setRepeats(repeats + 1);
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
    <${Headline} question="What does this query return?" resource=${headline} />
    <form class="query" onSubmit=${submitQuery}>
      <textarea name="statement" aria-label="Query" rows="3" spellcheck="false" key=${statement}
        defaultValue=${statement}
        onKeyDown=${(event) =>
          event.key === "Enter" && (event.ctrlKey || event.metaKey) && submitQuery(event)}></textarea>
      <div><label>Database <select name="database" onChange=${submitQuery}>
        <${Options} names=${names} selected=${name} /></select></label>
        <fieldset><legend class="visually-hidden">Result</legend>${Object.entries(MODES).map(([key, title]) => html`
          <label><input type="radio" name="mode" value=${key} checked=${key === mode}
            onChange=${submitQuery} /><span>${title}</span></label>`)}</fieldset>
        <button type="submit">Run</button></div>
    </form>
    ${statement && name &&
      html`<${QueryResult} key=${runKey} database=${name} statement=${statement} mode=${mode}
        onDone=${(result) => setLastOutcome({ ...result, runKey })} />`}`;
}
