// What is in my database? And any query, as a table, as JSON, as a graph, or explained.

import { html, useEffect, useState } from "./vendor/preact.js";
import { Answer, Head, ask, number, useData } from "./parts.js";
import { Graph } from "./graph.js";

const RECORDS = 50;
const CELL = 160;
const MODES = { table: "Table", json: "JSON", graph: "Graph", explain: "Explain" };
const HIDDEN = new Set(["@type", "@fieldTypes", "@version"]);
const TITLES = { "@rid": "Record", "@class": "Class" };
const address = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;
const select = ({ name }) => `SELECT FROM ${/^\w+$/.test(name) ? name : `\`${name}\``}`;

function text(value) {
  const found = typeof value === "string" ? value : (value ?? null) === null ? "" : JSON.stringify(value);
  return found.length > CELL ? `${found.slice(0, CELL)}…` : found;
}

function Cell({ name, value, database }) {
  const kind = typeof value === "number" ? "number" : "";
  if (name !== "@rid" || !value) return html`<td class=${kind}>${text(value)}</td>`;
  return html`<td><a href=${address("query", database, "graph", `SELECT FROM ${value}`)}>${value}</a></td>`;
}

function Rows({ rows, database }) {
  const names = [...new Set(rows.flatMap(Object.keys))].filter((name) => !HIDDEN.has(name));
  if (!rows.length) return null;
  return html`<div class="scroll"><table>
    <${Head} names=${names.map((name) => TITLES[name] ?? name)} />
    <tbody>${rows.map((row) => html`<tr>${names.map((name) =>
      html`<${Cell} name=${name} value=${row[name]} database=${database} />`)}</tr>`)}</tbody>
  </table></div>`;
}

/** Run a statement, show its result, and pass its size and duration, or its error, to `onDone`. */
function Result({ database, statement, mode, onDone }) {
  const [rows, setRows] = useState(null);
  const explains = mode === "explain";
  useEffect(() => {
    let ended = false;
    setRows(null);
    if (mode === "graph") return undefined;
    ask(`query/${encodeURIComponent(database)}`, { command: explains ? `EXPLAIN ${statement}` : statement }).then(
      (found) => {
        if (ended) return;
        setRows(found.result);
        onDone({ count: found.result.length, ms: found.elapsedMs });
      },
      (error) => ended || onDone({ error }),
    );
    return () => { ended = true; };
  }, [database, statement, explains, mode === "graph"]);
  if (mode === "graph") return html`<${Graph} database=${database} statement=${statement} onDone=${onDone} />`;
  if (rows === null) return null;
  if (explains) return html`<pre tabindex="0">${rows[0]?.executionPlanAsString}</pre>`;
  if (mode === "json") return html`<pre tabindex="0">${JSON.stringify(rows, null, 2)}</pre>`;
  return html`<${Rows} rows=${rows} database=${database} />`;
}

const Options = ({ names, chosen }) =>
  names.map((name) => html`<option key=${name} selected=${name === chosen}>${name}</option>`);
const answer = (level, ...parts) => ({ data: { answer: { level, parts, notes: [] } } });

export function DataView({ place: [database, chosen] }) {
  const databases = useData("databases", 0);
  const names = databases.data?.databases ?? [];
  const name = database || names[0];
  const state = useData(name ? `database/${encodeURIComponent(name)}` : null, 10);
  const [trouble, setTrouble] = useState();
  const classes = state.data?.classes ?? [];
  const open = classes.find((one) => one.name === chosen);
  const nothing = answer("note", "There is no database. Create one: quiesce databases create NAME");
  const shown = name ? state : databases.data ? nothing : databases;
  return html`
    <${Answer} question="What is in my database?" state=${shown} />
    ${name && html`<label class="choice">Database <select
      onChange=${(event) => { location.hash = address("data", event.target.value); }}>
      <${Options} names=${names} chosen=${name} /></select></label>`}
    ${classes.length > 0 && html`<div class="scroll"><table class="wide">
      <${Head} names=${["Class", "Extends", ">Records", "Properties", "Indexes"]} />
      <tbody>${classes.map((one) => html`<tr key=${one.name}>
        <th scope="row"><a href=${one === open ? address("data", name) : address("data", name, one.name)}
          aria-expanded=${one === open}>${one.name}</a> <small>${one.kind}</small></th>
        <td>${one.superClasses.join(", ")}</td><td class="number">${number(one.records)}</td>
        <td>${(one.properties ?? []).map((property) => property.name).join(", ")}</td>
        <td>${(one.indexes ?? []).map((index) => index.fields.join(" + ")).join(", ")}</td></tr>
        ${one === open && html`<tr key=${`${one.name} records`}><td colspan="5" class="inside">
          ${trouble && html`<p role="alert">${trouble.message}</p>`}
          <${Result} database=${name} statement=${`${select(one)} LIMIT ${RECORDS}`} mode="table"
            onDone=${({ error }) => setTrouble(error)} />
          <p class="facts"><a href=${address("query", name, "table", select(one))}>Query this class</a>
            ${one.kind && html` · <a href=${address("query", name, "graph", `${select(one)} LIMIT ${RECORDS}`)}>
              Show it as a graph</a>`}</p></td></tr>`}`)}
      </tbody></table></div>`}`;
}

export function QueryView({ place: [database, mode = "table", statement = ""] }) {
  const databases = useData("databases", 0);
  const names = databases.data?.databases ?? [];
  const name = database || names[0] || "";
  const [done, setDone] = useState();
  useEffect(() => setDone(undefined), [name, mode, statement]);
  function run(event) {
    event.preventDefault();
    const sent = Object.fromEntries(new FormData(event.target.closest("form")));
    // Until the databases are known, the form has none.
    location.hash = address("query", sent.database ?? "", sent.mode, sent.statement.trim());
  }
  const [one, several] = mode === "graph" ? ["vertex", "vertices"] : ["row", "rows"];
  const time = done?.ms === undefined ? "" : ` in ${Math.round(done.ms)} ms`;
  let state = {};
  if (!statement) state = answer("none", "Write a SELECT, and press Ctrl+Enter. Changes are refused.");
  else if (done?.error) state = answer("bad", done.error.message);
  else if (done && mode === "explain") state = answer("good", "The plan of the query. It was not run.");
  else if (done) state = answer("good", `${number(done.count)} ${done.count === 1 ? one : several}${time}.`);
  return html`
    <${Answer} question="What does this query return?" state=${state} />
    <form class="query" onSubmit=${run}>
      <textarea name="statement" aria-label="Query" rows="3" spellcheck="false" key=${statement}
        defaultValue=${statement}
        onKeyDown=${(event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && run(event)}></textarea>
      <div><label>Database <select name="database"><${Options} names=${names} chosen=${name} /></select></label>
        <fieldset><legend class="unseen">Result</legend>${Object.entries(MODES).map(([key, title]) => html`
          <label><input type="radio" name="mode" value=${key} checked=${key === mode}
            onChange=${(event) => statement && run(event)} /><span>${title}</span></label>`)}</fieldset>
        <button>Run</button></div>
    </form>
    ${statement && name && html`<${Result} database=${name} statement=${statement} mode=${mode} onDone=${setDone} />`}`;
}
