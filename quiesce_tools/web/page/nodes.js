// Which node is out of service, and why?

import { html } from "./vendor/preact.js";
import { Headline, StatusIcon, TableHead, Time, formatNumber, formatSize, summarizeError } from "./common.js";

const MAX_CHANGES = 64;
const getNodeStatus = (node) => (node.error ? "bad" : node.serving === "serving" ? "good" : "note");

export function NodesView({ nodes }) {
  const members = nodes.data?.nodes ?? [];
  const changes = members
    .flatMap((node) => (node.history ?? []).map((change) => ({ ...change, node: node.id })))
    .sort((left, right) => right.at_ms - left.at_ms)
    .slice(0, MAX_CHANGES);
  return html`
    <${Headline} question="Which node is out of service, and why?" resource=${nodes} />
    ${members.length > 0 && html`
      <div class="scroll"><table class="wide">
        <${TableHead} names=${["Node", "State", "Role", ">Lag", ">Free disk", "Version"]} />
        <tbody>${members.map((node) => html`<tr>
          <th scope="row">${node.id} <small>${node.address}</small></th>
          <td><span class="nowrap"><${StatusIcon} status=${getNodeStatus(node)} /> ${node.serving}</span>
            ${node.error && html`<small class="reason" title=${node.error}>${summarizeError(node.error)}</small>`}</td>
          <td>${node.role}</td>
          <td class="number">${node.error ? "–" : `${formatNumber(node.lag)} entries`}</td>
          <td class="number">${node.disk ? formatSize(node.disk.free_bytes) : "–"}
            ${node.disk?.full && " – full"}</td>
          <td>${node.version ?? "–"}</td>
        </tr>`)}</tbody>
      </table></div>
      <h2>Recent changes</h2>
      <div class="scroll"><table class="stack">
        <${TableHead} names=${["Time", "Node", "State", "Reason"]} />
        <tbody>${changes.map((change) => html`<tr>
          <td class="nowrap"><${Time} unixMs=${change.at_ms} withSeconds withoutAge /></td>
          <td class="nowrap">node ${change.node}</td>
          <td class="nowrap">${change.state}</td><td class="rest">${change.reason}</td></tr>`)}</tbody>
      </table></div>`}`;
}
