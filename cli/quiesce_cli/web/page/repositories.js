// The Repositories view: where the backups are stored, and how they are protected.

import { html } from "./vendor/preact.js";
import { Headline, StatusIcon, TableHead, Time, formatNumber, formatSize, usePolling } from "./common.js";

/** Describe the snapshots that a policy copies into a repository. */
function describeCopies({ policy, source, snapshots, has_newest }, readable) {
  const origin = `${policy}, from ${source}`;
  if (!readable) return origin;
  const warning = has_newest ? "" : ", latest missing";
  return `${origin}: ${formatNumber(snapshots)}${warning}`;
}

/** A small chart of a repository's size over time, and the increase during that time. */
function Growth({ sizes }) {
  const [first, last] = [sizes[0], sizes.at(-1)];
  const days = sizes.length - 1;
  const line = sizes.map((bytes, day) => `${day},${1 - bytes / (last || 1)}`).join(" ");
  return html`<svg class="growth" viewBox=${`0 -0.05 ${days} 1.1`} preserveAspectRatio="none" aria-hidden="true">
      <polygon points=${`0,1 ${line} ${days},1`} /><polyline points=${line} /></svg>
    <small class="nowrap">+${formatSize(last - first)} in ${days} d</small>`;
}

function RepositoryRow({ repository }) {
  const { name, address, readable, stored_bytes, encrypted, lock_days, copies } = repository;
  const isProtectionKnown = encrypted !== undefined;
  const encryption = encrypted ? "encrypted" : "not encrypted";
  const lock = lock_days ? `locked for ${lock_days} d` : "not locked";
  return html`<tr>
    <th scope="row"><${StatusIcon} status=${readable ? "good" : "bad"} /> ${name}
      <small class="address">${address}</small></th>
    <td class="number">${stored_bytes === null ? "–" : formatSize(stored_bytes)}</td>
    <td>${repository.daily_sizes.length > 0 ? html`<${Growth} sizes=${repository.daily_sizes} />` : "–"}</td>
    <td class="number">${readable ? formatNumber(repository.snapshots) : "unknown"}</td>
    <td><${Time} unixMs=${repository.newest_ms} withoutAge /></td>
    <td>${isProtectionKnown ? encryption : "–"}</td>
    <td class="nowrap">${isProtectionKnown ? lock : "–"}</td>
    <td>${repository.policies.join(", ") || "–"}</td>
    <td>${copies.length > 0 ? copies.map((copy) => html`<p>${describeCopies(copy, readable)}</p>`) : "–"}</td>
  </tr>`;
}

export function RepositoriesView() {
  // Poll rarely, because the coordinator lists all objects for this request.
  const resource = usePolling("repositories", 60);
  const repositories = resource.data?.repositories ?? [];
  return html`
    <${Headline} question="Where are my backups?" resource=${resource} />
    ${repositories.length > 0 && html`<div class="scroll"><table class="wide">
      <${TableHead} names=${[
        "Repository", ">Size", "Growth", ">Snapshots", "Newest", "Encryption", "Lock", "Backups of", "Copies of",
      ]} />
      <tbody>${repositories.map((repository) =>
        html`<${RepositoryRow} key=${repository.name} repository=${repository} />`)}</tbody></table></div>
      <p class="hint">The size includes the snapshots of other clusters in the same repository. The growth shows when
        the data that is stored now was written, so it does not subtract what was deleted in that time.</p>`}`;
}
