// The Restore view, which shows the available recovery points, and the Snapshots view.

import { html, useState } from "./vendor/preact.js";
import {
  CopyableCommand, Details, Headline, Message, Origin, StatusIcon, TableHead, Time, formatDate, formatMonth,
  formatNumber, formatSize, usePolling,
} from "./common.js";
import { ArchiveTimeline } from "./timeline.js";

const MAX_RUNS_PER_DAY = 24;
const STATE_LABELS = {
  verified: "verified by a test restore",
  made: "backup made",
  running: "backup is running",
  unknown: "backup made, but not found in a readable repository",
  deleted: "backup made, later deleted by retention",
  failed: "backup failed",
  missed: "backup missed",
  none: "no backup",
};
const describeDay = (day) => `${formatDate(day.date)}: ${STATE_LABELS[day.state]}`;

/** Describe the encryption and object lock of a snapshot's repository. */
function describeProtection({ protection }) {
  if (!protection) return "unknown";
  const encryption = protection.encrypted ? "encrypted" : "not encrypted";
  const lock = protection.lock_days ? `locked for ${protection.lock_days} d` : "not locked";
  return `${encryption}, ${lock}`;
}

const BackupRun = ({ run, commands }) => html`<li>
  <p><${StatusIcon} status=${run.state} /> <${Time} unixMs=${run.at_ms} />, ${STATE_LABELS[run.state]}
    ${run.state === "running" ? html` <a href="#/backups">progress</a>`
      : run.job_id && html` (job <code>${run.job_id}</code>)`}</p>
  <${Details} text=${run.error} />
  <${CopyableCommand} text=${commands[run.snapshot_id]} />
</li>`;

/** The backup calendar of one policy. Selecting a day lists its backups. `commands` maps snapshot ids to commands. */
function PolicyRow({ policy, commands }) {
  const [selectedDate, setSelectedDate] = useState("");
  const selectedDay = policy.days.find(({ date }) => date === selectedDate);
  const name = policy.name || "Manual backups";
  return html`<section class="policy">
    <h2>${name}${policy.name && html`<small>
      ${policy.paused ? "paused" : html`next run <${Time} unixMs=${policy.next_ms} />`}
      ${policy.drill.next_ms > 0 && html`, next test restore <${Time} unixMs=${policy.drill.next_ms} />`}</small>`}</h2>
    <fieldset class="days"><legend class="visually-hidden">${name}: choose a day</legend>
      ${policy.days.map((day, index) => html`<label data-status=${day.state} title=${describeDay(day)}>
        ${(index === 0 || day.date.endsWith("-01")) && html`<b aria-hidden="true">${formatMonth(day.date)}</b>`}
        <input type="radio" name=${`day-${policy.name}`} checked=${day === selectedDay} aria-label=${describeDay(day)}
          onChange=${() => setSelectedDate(day.date)} />
        <span aria-hidden="true">${Number(day.date.slice(8))}</span><${StatusIcon} status=${day.state} /></label>`)}
    </fieldset>
    ${selectedDay && html`<div class="day"><h3>${formatDate(selectedDay.date)}</h3>
      ${selectedDay.runs.length > 0
        ? html`<ul>${selectedDay.runs.toReversed().slice(0, MAX_RUNS_PER_DAY).map((run) =>
            html`<${BackupRun} run=${run} commands=${commands} />`)}</ul>`
        : html`<p>${STATE_LABELS[selectedDay.state]}</p>`}
    </div>`}
  </section>`;
}

/** The command that restores the latest state, the continuous backup timeline, and a calendar for each policy. */
export function RestoreView({ backups }) {
  const data = backups.data;
  const commands = data?.restore_commands;
  return html`
    <${Headline} question="Can I restore, and to when?" resource=${backups}>
      ${data?.newest && html`<div class="next">
        <${CopyableCommand} text=${data.archive?.restore_command || commands[data.newest]} />
        ${data.snapshots.some(({ protection }) => protection?.encrypted) &&
          html`<small>To decrypt the backup, set <code>QUIESCE_KEY_FILE</code> to your recovery kit.</small>`}</div>`}
    <//>
    ${backups.error && html`<p class="hint">You can list the snapshots without a running cluster:</p>
      ${(data?.list_commands?.length ? data.list_commands : ["quiesce snapshots list --help"]).map((command) =>
        html`<${CopyableCommand} text=${command} />`)}`}
    ${data?.archive && html`<${ArchiveTimeline} archive=${data.archive} />`}
    ${data?.policies.filter(({ name, days }) => name || days.some((day) => day.state !== "none")).map((policy) =>
      html`<${PolicyRow} key=${policy.name} policy=${policy} commands=${commands} />`)}
    ${data?.hidden > 0 && html`<p>${data.hidden} more policies: <code>quiesce policies</code></p>`}
    ${data && html`<p class="hint">Choose a day to see its backups, and the command that restores each of them.</p>
      <ul class="legend" aria-label="Calendar legend">
      ${Object.entries(STATE_LABELS).filter(([state]) => state !== "none").map(([state, text]) =>
        html`<li><${StatusIcon} status=${state} /> ${text}</li>`)}</ul>`}`;
}

// --- The Snapshots view

function SnapshotContent({ snapshot, command }) {
  const path = `snapshot/${encodeURIComponent(snapshot.id)}?repository=${encodeURIComponent(snapshot.repository)}`;
  const { data, error } = usePolling(path, 0);
  if (error) return html`<p role="alert"><${Message} text=${error.message} /></p>`;
  if (!data) return html`<p>Reading the manifest …</p>`;
  return html`<table><${TableHead} names=${["Database", ">Records", ">Size"]} />
    <tbody>${data.databases.map((database) => html`<tr><th scope="row">${database.name}</th>
      <td class="number">${formatNumber(database.records)}</td>
      <td class="number">${formatSize(database.bytes_raw)}</td></tr>`)}
    </tbody></table>
    <p class="facts">${data.nodes.length > 0 && html`Nodes ${data.nodes.join(", ")} had the same content. `}
      This backup uploaded ${formatSize(snapshot.bytes_uploaded)}, including its metadata.
      ${" "}${formatNumber(snapshot.pages - snapshot.pages_uploaded)} of
      ${" "}${formatNumber(snapshot.pages)} pages were already in the repository.</p>
    <${CopyableCommand} text=${command} />`;
}

/** Return what retention will do with a snapshot, as an icon status and an explanation. */
function describeRetention(snapshot, decision) {
  if (snapshot.damage) return { status: "bad", reason: snapshot.damage };
  if (snapshot.pinned) return { status: "good", reason: `pinned: ${snapshot.pinned}` };
  if (!decision) return { status: "good", reason: "kept until you delete it" };
  if (decision.keep) return { status: "good", reason: decision.reasons.join("; ") };
  return { status: "warn", reason: "will be deleted" };
}

/** A table of the snapshots and their retention. The snapshot in the route is expanded to show its content. */
export function SnapshotsView({ route, backups }) {
  const plan = usePolling("retention", 120);
  // The route may contain a label or a short id, which only the coordinator can resolve.
  const [name] = route;
  const isUnlisted = name && backups.data?.snapshots.every((snapshot) => snapshot.id !== name);
  const named = usePolling(isUnlisted ? `snapshot/${encodeURIComponent(name)}` : null, 0);
  const expandedId = named.data?.id ?? name;
  return html`
    <${Headline} question="What is in a snapshot, and what will be deleted next?" resource=${plan} />
    ${named.error && html`<p role="alert"><${Message} text=${named.error.message} /></p>`}
    ${backups.data && html`<div class="scroll"><table class="wide">
      <${TableHead} names=${[
        "Taken", "Databases", ">Records", ">Size", "Repositories", "Protection", "Test restore",
        "After the next backup",
      ]} />
      <tbody>${backups.data.snapshots.map((snapshot) => {
        const expanded = expandedId === snapshot.id;
        const { status, reason } = describeRetention(snapshot, plan.data?.decisions[snapshot.id]);
        return html`<tr key=${snapshot.id}>
          <th scope="row"><a href=${expanded ? "#/snapshots" : `#/snapshots/${snapshot.id}`} aria-expanded=${expanded}>
            <${Time} unixMs=${snapshot.log_position.time_ms} withoutAge /></a>${" "}
              <${Origin} of=${snapshot} />
            <code class="id">${snapshot.id}</code></th>
          <td>${snapshot.complete ? "all" : snapshot.databases.join(", ")}</td>
          <td class="number">${formatNumber(snapshot.records)}</td>
          <td class="number">${formatSize(snapshot.bytes_raw)}</td>
          <td>${snapshot.copies.join(", ") || "none"}</td>
          <td>${describeProtection(snapshot)}</td>
          <td class="nowrap">${snapshot.verified_ms === 0 ? "never"
            : html`<${StatusIcon} status="verified" /> <${Time} unixMs=${snapshot.verified_ms} withoutAge />`}</td>
          <td>${plan.data && html`<${StatusIcon} status=${status} /> <${Message} text=${reason} />`}</td></tr>
          ${expanded && html`<tr key=${`${snapshot.id} content`}>
            <td colspan="8" class="inside"><${SnapshotContent} snapshot=${snapshot}
              command=${backups.data.restore_commands[snapshot.id]} /></td></tr>`}`;
      })}</tbody></table></div>
      ${backups.data.older > 0 && html`<p class="hint">${formatNumber(backups.data.older)} older snapshots:
        <code>quiesce snapshots</code></p>`}`}`;
}
