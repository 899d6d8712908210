// The part of the Data view that compares a recovery point with the live database, and offers recovery commands.

import { html, useEffect, useState } from "./vendor/preact.js";
import { CopyableCommand, Message, StatusIcon, TableHead, fetchJson, formatNumber } from "./common.js";

// Without continuous backup, a comparison reads all records on both sides.
// Larger databases are therefore compared only on request.
const MAX_AUTOMATIC_RECORDS = 100_000;

/** Request a comparison once, without polling. Return `{ data, error }`. */
function useComparison(...pathParts) {
  const path = `diff/${pathParts.map(encodeURIComponent).join("/")}`;
  const [resource, setResource] = useState({});
  useEffect(() => {
    let cancelled = false;
    fetchJson(path, {}).then((data) => ({ data }), (error) => ({ error }))
      .then((result) => cancelled || setResource(result));
    return () => { cancelled = true; };
  }, [path]);
  return resource;
}

const Pending = ({ error }) => (error
  ? html`<p role="alert"><${Message} text=${error.message} /></p>` : html`<p class="hint">Comparing …</p>`);

const Values = ({ change, path, before, after }) => html`<span class="field">${path}:${" "}
  ${change !== "added" && html`<del>${before ?? "(nothing)"}</del>`}${change === "changed" && " → "}
  ${change !== "removed" && html`<ins>${after ?? "(nothing)"}</ins>`}</span>`;

function ChangedRecords({ source, counts }) {
  const { data, error } = useComparison(source, counts.name);
  const [chosenRid, setChosenRid] = useState();
  if (!data?.records) return html`<${Pending} error=${error ?? (data && { message: data.answer.parts[0] })} />`;
  const hidden = counts.added + counts.removed + counts.changed - data.records.length;
  return html`<div class="scroll"><table>
    <${TableHead} names=${["Record", "Change", "Fields", ""]} />
    <tbody>${data.records.map((record) => html`<tr key=${record.rid}>
      <th scope="row">${record.rid}</th><td>${record.change}</td>
      <td>${record.fields.map((field) => html`<${Values} ...${field} change=${record.change} />`)}
        ${record.rid === chosenRid && html`<${CopyableCommand} text=${record.command} />`}</td>
      <td>${record.command && html`<button type="button" aria-label=${`Recover ${record.rid}`}
        aria-expanded=${record.rid === chosenRid}
        onClick=${() => setChosenRid(record.rid === chosenRid ? undefined : record.rid)}>Recover…</button>`}</td>
    </tr>`)}</tbody></table></div>
    ${hidden > 0 && html`<p class="facts">${formatNumber(hidden)} more records differ.</p>`}`;
}

/** The differences between `source` and the live database: counts per class, schema changes and recovery commands. */
function Comparison({ source }) {
  const { data, error } = useComparison(source);
  const [chosenName, setChosenName] = useState();
  if (!data) return html`<${Pending} error=${error} />`;
  const { answer, classes, schema, commands, method } = data;
  return html`
    <p class="facts verdict"><${StatusIcon} status=${answer.level} /> <${Message} text=${answer.parts[0]} /></p>
    ${answer.notes.map(([note]) => html`<p class="facts">${note}</p>`)}
    ${method && html`<p class="hint"><${Message} text=${method} /></p>`}
    ${classes.length > 0 && html`<div class="scroll"><table class="wide">
      <${TableHead} names=${["Class", ">Then", ">Now", ">Removed", ">Changed", ">Added"]} />
      <tbody>${classes.map((counts) => html`<tr key=${counts.name}>
        <th scope="row">${counts.is_class ? html`<button type="button" aria-expanded=${counts.name === chosenName}
          onClick=${() => setChosenName(counts.name === chosenName ? undefined : counts.name)}>${counts.name}</button>`
          : counts.name}</th>
        ${["before", "after", "removed", "changed", "added"].map((column) =>
          html`<td class="number">${formatNumber(counts[column])}</td>`)}</tr>
        ${counts.name === chosenName && html`<tr key=${`${counts.name} records`}><td colspan="6" class="inside">
          ${counts.command && html`<div class="remedy">Recover this class. This reverts all later changes to its
            records. Records that were added since then are kept.
            <${CopyableCommand} text=${counts.command} /></div>`}
          <${ChangedRecords} source=${source} counts=${counts} /></td></tr>`}`)}
      </tbody></table></div>`}
    ${schema.length > 0 && html`<ul class="facts">${schema.map((entry) => html`<li>
      The ${entry.what} <strong>${entry.name}</strong> was ${entry.change}.
      ${entry.path && html` <${Values} ...${entry} />`}</li>`)}</ul>`}
    ${commands.map(({ title, text }) => html`<div class="remedy">${title}.<${CopyableCommand} text=${text} /></div>`)}`;
}

/** The comparison section. `records` is the snapshot's record count. Pass a `key` that changes with `source`. */
export function Changes({ source, records }) {
  const [requested, setRequested] = useState(false);
  return html`<section class="changes" aria-label="Changes"><h2>What has changed since then?</h2>
    ${requested || records <= MAX_AUTOMATIC_RECORDS ? html`<${Comparison} source=${source} />`
      : html`<button type="button" onClick=${() => setRequested(true)}>
        Compare ${formatNumber(records)} records</button>`}</section>`;
}
