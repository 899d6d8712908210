// Can I restore, and to when? What is in a snapshot, and what will be deleted next?

import { html, useState } from "./vendor/preact.js";
import { Answer, Command, Head, Mark, Time, dateText, number, size, useData } from "./parts.js";

const STATES = {
  verified: "verified by a test restore",
  made: "backup made",
  running: "backup is running",
  deleted: "backup made, deleted since by retention",
  failed: "backup failed",
  missed: "backup missed",
  none: "no backup",
};
const title = (day) => `${dateText(day.date)}: ${STATES[day.state]}`;
const restorable = (day) => day.state === "verified" || day.state === "made";

/** The address of a snapshot's repository. The coordinator knows it, but does not always tell it. */
const addressOf = ({ repository, place }) => repository || `ADDRESS-OF-${place || "default"}`;

/** The encryption and the locks of a snapshot's repository. Coordinators of version 0.2.0 do not report them. */
const protectionOf = ({ encrypted, lock_days }) => encrypted === undefined ? "unknown"
  : `${encrypted ? "encrypted" : "not encrypted"}, ${lock_days ? `locked for ${lock_days} d` : "not locked"}`;

const Restore = ({ snapshot, repositories }) => html`<${Command}
  text=${`quiesce restore ${snapshot} --repository ${repositories.get(snapshot) || "ADDRESS"} --data restored`} />`;

const Run = ({ run, repositories }) => html`<li>
  <p><${Mark} is=${run.state} /> <${Time} at=${run.at_ms} />, ${STATES[run.state]}${run.error && `: ${run.error}`}
    ${run.job_id && html` <a href=${`#/cost/${encodeURIComponent(run.job_id)}`}>steps and cost</a>`}</p>
  ${restorable(run) && html`<${Restore} snapshot=${run.snapshot_id} repositories=${repositories} />`}
</li>`;

function PolicyRow({ policy, repositories }) {
  const [chosen, setChosen] = useState("");
  const day = policy.days.find(({ date }) => date === chosen);
  const name = policy.name || "Manual backups";
  return html`<section class="policy">
    <h2>${name}${policy.name && html`<small>
      ${policy.paused ? "paused" : html`next run <${Time} at=${policy.next_ms} />`}
      ${policy.drill_next_ms > 0 && html`, next test restore <${Time} at=${policy.drill_next_ms} />`}</small>`}</h2>
    <fieldset class="days"><legend class="unseen">${name}: choose a day</legend>
      ${policy.days.map((one) => html`<label data-is=${one.state} title=${title(one)}>
        <input type="radio" name=${`day-${policy.name}`} checked=${one === day} aria-label=${title(one)}
          onChange=${() => setChosen(one.date)} />
        <span aria-hidden="true">${Number(one.date.slice(8))}</span><${Mark} is=${one.state} /></label>`)}
    </fieldset>
    ${day && html`<div class="day"><h3>${dateText(day.date)}</h3>
      ${day.runs.length > 0
        ? html`<ul>${day.runs.toReversed().slice(0, 24).map((run) =>
            html`<${Run} run=${run} repositories=${repositories} />`)}</ul>`
        : html`<p>${STATES[day.state]}</p>`}
    </div>`}
  </section>`;
}

export function RestoreView({ backups }) {
  const data = backups.data;
  const repositories = new Map(data?.snapshots.map((one) => [one.id, addressOf(one)]));
  return html`
    <${Answer} question="Can I restore, and to when?" state=${backups}>
      ${data?.newest && html`<div class="next">
        <${Restore} snapshot=${data.newest} repositories=${repositories} /></div>`}
    <//>
    ${backups.error && html`<p class="hint">A repository can be read without the cluster:</p>
      <${Command} text="quiesce snapshots list --repository ADDRESS" />`}
    ${data?.policies.filter(({ name, days }) => name || days.some((day) => day.state !== "none")).map((policy) =>
      html`<${PolicyRow} key=${policy.name} policy=${policy} repositories=${repositories} />`)}
    ${data?.hidden > 0 && html`<p>${data.hidden} more policies: <code>quiesce policies</code></p>`}
    ${data && html`<p class="hint">Choose a day to see its backups, and the command that restores each of them.</p>
      <ul class="legend" aria-label="Signs in the calendar">
      ${Object.entries(STATES).filter(([state]) => state !== "none").map(([state, text]) =>
        html`<li><${Mark} is=${state} /> ${text}</li>`)}</ul>`}`;
}

// --- What is in a snapshot, and what will be deleted next?

function Content({ snapshot }) {
  const path = `snapshot/${encodeURIComponent(snapshot.id)}?place=${encodeURIComponent(snapshot.place)}`;
  const { data, error } = useData(path, 0);
  if (error) return html`<p role="alert">${error.message}</p>`;
  if (!data) return html`<p>Reading the manifest …</p>`;
  return html`<table><${Head} names=${["Database", ">Records", ">Size"]} />
    <tbody>${data.databases.map((one) => html`<tr><th scope="row">${one.name}</th>
      <td class="number">${number(one.records)}</td><td class="number">${size(one.bytes_raw)}</td></tr>`)}
    </tbody></table>
    <p class="facts">${data.nodes.length > 0 && html`Nodes ${data.nodes.join(", ")} had the same content. `}
      It was ${size(snapshot.bytes_uploaded)} to store, because ${number(snapshot.pages - snapshot.pages_uploaded)} of
      ${" "}${number(snapshot.pages)} pages were in the repository already.</p>
    <${Restore} snapshot=${snapshot.id} repositories=${new Map([[snapshot.id, addressOf(snapshot)]])} />`;
}

function fate(snapshot, decision) {
  if (snapshot.damage) return ["bad", snapshot.damage];
  if (snapshot.pinned) return ["good", `pinned: ${snapshot.pinned}`];
  if (!decision) return ["good", "kept until you delete it"];
  return [decision.keep ? "good" : "warn", decision.keep ? decision.reasons.join("; ") : "will be deleted"];
}

export function SnapshotsView({ place, backups }) {
  const plan = useData("retention", 120);
  return html`
    <${Answer} question="What is in a snapshot, and what will be deleted next?" state=${plan} />
    ${backups.data && html`<div class="scroll"><table class="wide">
      <${Head} names=${["Taken", "Databases", ">Records", ">Size", "Protection", "Test restore", "After the next backup"]} />
      <tbody>${backups.data.snapshots.map((one) => {
        const open = place[0] === one.id;
        const [mark, why] = fate(one, plan.data?.decisions[one.id]);
        return html`<tr key=${one.id}>
          <th scope="row"><a href=${open ? "#/snapshots" : `#/snapshots/${one.id}`} aria-expanded=${open}>
            <${Time} at=${one.log_position.time_ms} plain /></a> <small>${one.policy || "manual"}</small></th>
          <td>${one.complete ? "all" : one.databases.join(", ")}</td>
          <td class="number">${number(one.records)}</td><td class="number">${size(one.bytes_raw)}</td>
          <td>${protectionOf(one)}</td>
          <td class="still">${one.verified_ms === 0 ? "never"
            : html`<${Mark} is="verified" /> <${Time} at=${one.verified_ms} plain />`}</td>
          <td>${plan.data && html`<${Mark} is=${mark} /> ${why}`}</td></tr>
          ${open && html`<tr key=${`${one.id} content`}>
            <td colspan="7" class="inside"><${Content} snapshot=${one} /></td></tr>`}`;
      })}</tbody></table></div>
      ${backups.data.older > 0 && html`<p class="hint">${number(backups.data.older)} older snapshots:
        <code>quiesce snapshots</code></p>`}`}`;
}
