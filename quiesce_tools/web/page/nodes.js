// Which node is out of service, and why?

import { html } from "./vendor/preact.js";
import { Answer, Head, Mark, Time, brief, number, size } from "./parts.js";

const CHANGES = 64;
const mark = (node) => (node.error ? "bad" : node.serving === "serving" ? "good" : "note");

export function NodesView({ nodes }) {
  const found = nodes.data?.nodes ?? [];
  const changes = found
    .flatMap((node) => (node.history ?? []).map((change) => ({ ...change, node: node.id })))
    .sort((one, other) => other.at_ms - one.at_ms)
    .slice(0, CHANGES);
  return html`
    <${Answer} question="Which node is out of service, and why?" state=${nodes} />
    ${found.length > 0 && html`
      <div class="scroll"><table class="wide">
        <${Head} names=${["Node", "State", "Role", ">Lag", ">Free disk", "Version"]} />
        <tbody>${found.map((node) => html`<tr>
          <th scope="row">${node.id} <small>${node.address}</small></th>
          <td><span class="still"><${Mark} is=${mark(node)} /> ${node.serving}</span>
            ${node.error && html`<small class="why" title=${node.error}>${brief(node.error)}</small>`}</td>
          <td>${node.role}</td>
          <td class="number">${node.error ? "–" : `${number(node.lag)} entries`}</td>
          <td class="number">${node.disk ? size(node.disk.free_bytes) : "–"}${node.disk?.full && " – full"}</td>
          <td>${node.version ?? "–"}</td>
        </tr>`)}</tbody>
      </table></div>
      <h2>Recent changes</h2>
      <div class="scroll"><table class="stack">
        <${Head} names=${["Time", "Node", "State", "Reason"]} />
        <tbody>${changes.map((change) => html`<tr>
          <td class="still"><${Time} at=${change.at_ms} exact plain /></td><td class="still">node ${change.node}</td>
          <td class="still">${change.state}</td><td class="rest">${change.reason}</td></tr>`)}</tbody>
      </table></div>`}`;
}
