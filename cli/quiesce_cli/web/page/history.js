// The History view: who changed the data, and which command undoes each change.

import { html, useState } from "./vendor/preact.js";
import { CopyableCommand, Headline, TableHead, Time, TimeField, usePolling } from "./common.js";
import { Options, buildHash, getEmptyHeadline, useSources } from "./data.js";
import { RestorePointTable } from "./timeline.js";

const StatementRow = ({ first_ms, user, description, command }) => html`<tr>
  <th scope="row"><${Time} unixMs=${first_ms} withSeconds withoutAge /></th>
  <td>${user || "–"}</td><td class="rest">${description}</td>
  <td class="rest">${command ? html`<${CopyableCommand} text=${command} />`
    : html`<small>This statement cannot be undone.</small>`}</td></tr>`;

/** List the archived statements of a database with their undo commands, filtered by user, size and time. */
export function HistoryView({ route: [source], health }) {
  const { databases, database: requested, knownNames } = useSources(source);
  const database = requested || (databases.data && knownNames[0]);
  const [filters, setFilters] = useState({});
  // The timestamp makes each search a new request. This view does not poll, because a search reads the archive.
  const search = (changed) => setFilters((previous) => ({ ...previous, ...changed, search: Date.now() }));
  const query = new URLSearchParams({ ...filters, repository: health.data?.archive?.repository ?? "" });
  const isReady = database && (health.data || health.error);
  const history = usePolling(isReady ? `history/${encodeURIComponent(database)}?${query}` : null, 0);
  const statements = history.data?.statements ?? [];
  const setFilter = ({ target }) => search({ [target.name]: target.value.trim() });
  return html`
    <${Headline} question="Who changed my data, and how do I undo it?"
      resource=${database ? history : getEmptyHeadline(databases)} />
    ${database && html`<div class="choice menus">
      <label>Database <select onChange=${(event) => { location.hash = buildHash("history", event.target.value); }}>
        <${Options} names=${[...new Set([...knownNames, database])]} selected=${database} /></select></label>
      <label>User <input name="user" size="10" autocapitalize="off" onChange=${setFilter} /></label>
      <label>Minimum records <input name="min_records" size="5" inputmode="numeric" onChange=${setFilter} /></label>
      <${TimeField} label="Until" unixMs=${filters.until_ms} onChoose=${(unixMs) => search({ until_ms: unixMs })} />
      <button type="button" onClick=${() => search({})}>Refresh</button></div>`}
    ${statements.length > 0 && html`<table class="wide stack history">
      <${TableHead} names=${["Time", "User", "Change", "Undo"]} />
      <tbody>${statements.map((statement) => html`<${StatementRow} ...${statement} />`)}</tbody></table>
      ${history.data.more && html`<p class="facts">To see earlier statements, set “Until” or another filter.</p>`}
      <p class="hint">Add <code>--dry-run</code> to see what a command would change.</p>`}
    <${RestorePointTable} points=${history.data?.restore_points} repository=${history.data?.repository}
      database=${database} />`;
}
