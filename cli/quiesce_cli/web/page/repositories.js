// Where are my backups, and how are they protected?

import { html } from "./vendor/preact.js";
import { Headline, StatusIcon, TableHead, Time, formatNumber, formatSize, usePolling } from "./common.js";

const describeCopies = ({ policy, source, snapshots, has_newest }, readable) =>
  `${policy}, from ${source}${readable ? `: ${formatNumber(snapshots)}${has_newest ? "" : ", not the newest"}` : ""}`;

function RepositoryRow({ repository }) {
  const { name, address, readable, stored_bytes, encrypted, lock_days, copies } = repository;
  const hasProtection = encrypted !== undefined;
  return html`<tr>
    <th scope="row"><${StatusIcon} status=${readable ? "good" : "bad"} /> ${name}
      <small class="address">${address}</small></th>
    <td class="number">${stored_bytes === null ? "–" : formatSize(stored_bytes)}</td>
    <td class="number">${readable ? formatNumber(repository.snapshots) : "unknown"}</td>
    <td><${Time} unixMs=${repository.newest_ms} withoutAge /></td>
    <td>${hasProtection ? (encrypted ? "encrypted" : "not encrypted") : "–"}</td>
    <td class="nowrap">${hasProtection ? (lock_days ? `locked for ${lock_days} d` : "not locked") : "–"}</td>
    <td>${repository.policies.join(", ") || "–"}</td>
    <td>${copies.length > 0 ? copies.map((copy) => html`<p>${describeCopies(copy, readable)}</p>`) : "–"}</td>
  </tr>`;
}

export function RepositoriesView() {
  // The coordinator lists all objects for this.
  const resource = usePolling("repositories", 60);
  const repositories = resource.data?.repositories ?? [];
  return html`
    <${Headline} question="Where are my backups?" resource=${resource} />
    ${repositories.length > 0 && html`<div class="scroll"><table class="wide">
      <${TableHead}
        names=${["Repository", ">Size", ">Snapshots", "Newest", "Encryption", "Lock", "Backups of", "Copies of"]} />
      <tbody>${repositories.map((repository) =>
        html`<${RepositoryRow} key=${repository.name} repository=${repository} />`)}</tbody></table></div>
      <p class="hint">The size includes the snapshots of other clusters in the same repository.</p>`}`;
}
