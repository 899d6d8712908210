// The Nodes view: which nodes are out of service, and why.

import { html } from "./vendor/preact.js";
import { Headline, StatusIcon, TableHead, Time, formatNumber, formatSize } from "./common.js";

const MAX_CHANGES = 64;

function getNodeStatus(node) {
  // A node that is receiving the store may be unable to report its status, because it cannot verify tokens yet.
  if (node.error && node.serving !== "catching up") return "bad";
  return ["serving", "backups only"].includes(node.serving) ? "good" : "note";
}

function describeCoordinatorState(answers, leads) {
  if (!answers) return "down";
  return leads ? "leader" : "follower";
}

const formatLag = (entries) => `${formatNumber(entries)} ${entries === 1 ? "entry" : "entries"}`;

const Coordinators = ({ coordinators }) => coordinators.length > 0 && html`
  <h2>Coordinators</h2>
  <div class="scroll"><table aria-label="Coordinators">
    <${TableHead} names=${["Coordinator", "State", "Version"]} />
    <tbody>${coordinators.map(({ address, answers, leads, version }) => html`<tr>
      <th scope="row">${address}</th>
      <td class="nowrap"><${StatusIcon} status=${answers ? "good" : "warn"} />
        ${" "}${describeCoordinatorState(answers, leads)}</td>
      <td>${version}</td></tr>`)}</tbody>
  </table></div>`;

/** Tables of the nodes, the coordinators, and the nodes' recent state changes, newest first. */
export function NodesView({ nodes, health }) {
  const members = nodes.data?.nodes ?? [];
  // An unreachable node cannot report its own outage, so take the time from the `node-down` condition.
  const listOutages = (node) => (health.data?.conditions ?? [])
    .filter(({ kind, subject, since_ms }) => kind === "node-down" && subject === String(node.node_id) && since_ms > 0)
    .map(({ since_ms }) => ({ at_ms: since_ms, state: "unreachable" }));
  const changes = members
    .flatMap((node) => (node.status?.state_changes.slice().reverse() ?? listOutages(node))
      .map((change) => ({ ...change, node: node.node_id })))
    .sort((left, right) => right.at_ms - left.at_ms)
    .slice(0, MAX_CHANGES);
  return html`
    <${Headline} question="Which node is out of service, and why?" resource=${nodes} />
    ${members.length > 0 && html`
      <div class="scroll"><table class="wide">
        <${TableHead} names=${["Node", "State", "Role", ">Lag", ">Free disk", "Version"]} />
        <tbody>${members.map((node) => html`<tr>
          <th scope="row">${node.node_id} <small>${node.address}</small></th>
          <td><span class="nowrap"><${StatusIcon} status=${getNodeStatus(node)} /> ${node.serving}</span>
            ${node.error && listOutages(node).map(({ at_ms }) =>
              html`<small class="reason">since <${Time} unixMs=${at_ms} /></small>`)}</td>
          <td>${node.role}</td>
          <td class="number">${node.error ? "–" : formatLag(node.lag)}</td>
          <td class="number">${node.status?.disk ? formatSize(node.status.disk.free_bytes) : "–"}
            ${node.status?.disk?.full && " – full"}</td>
          <td>${node.status?.version ?? "–"}</td>
        </tr>`)}</tbody>
      </table></div>
      <${Coordinators} coordinators=${health.data?.coordinators ?? []} />
      <h2>Recent changes</h2>
      <div class="scroll"><table class="stack">
        <${TableHead} names=${["Time", "Node", "State", "Reason"]} />
        <tbody>${changes.map((change) => html`<tr>
          <td class="nowrap"><${Time} unixMs=${change.at_ms} withSeconds withoutAge /></td>
          <td class="nowrap">node ${change.node}</td>
          <td class="nowrap">${change.state}</td><td class="rest">${change.reason}</td></tr>`)}</tbody>
      </table></div>`}`;
}
