// Draws a query result as a graph with Cytoscape.js. Users can expand the neighbours of a vertex, up to a limit.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { fetchJson, formatNumber } from "./common.js";

const MAX_VERTICES = 300;
const MAX_NEIGHBOURS = 50;
const COLOURS = ["#2f8797", "#b06a12", "#8461bd", "#4d8a45", "#bb4f7a", "#5079c2", "#92762c", "#6d7a84"];

/** Return a short label for a vertex: a name-like field, or else its first string field, or else its record id. */
function getLabel(vertex) {
  const texts = Object.entries(vertex).filter(([name, value]) => name[0] !== "@" && typeof value === "string");
  const [, text] = texts.find(([name]) => /name|title|label/i.test(name)) ?? texts[0] ?? ["", vertex["@rid"]];
  return text.length > 24 ? `${text.slice(0, 23)}…` : text;
}

/** Return the edge class of a vertex field. For example, `out_Knows` lists the outgoing edges of class Knows. */
const getEdgeClass = (field) => field.replace(/^(out|in)_/, "") || "E";
const getDirection = (field) => (field.startsWith("out_") ? "out" : "in");

function VertexDetails({ vertex, vertexCount, onExpand }) {
  const fields = Object.entries(vertex).filter(([name]) => name[0] !== "@");
  return html`<h3>${vertex["@class"]} ${vertex["@rid"]}</h3>
    <dl>${fields.slice(0, 30).map(([name, value]) => html`<dt>${name}</dt>
      <dd>${(typeof value === "string" ? value : JSON.stringify(value)).slice(0, 200)}</dd>`)}</dl>
    ${Object.entries(vertex["@edges"]).map(([field, count]) => html`<button type="button"
      disabled=${vertexCount >= MAX_VERTICES}
      onClick=${() => onExpand(vertex, field)}>${getDirection(field) === "out" ? "→" : "←"} ${getEdgeClass(field)}:
      ${" "}${count > MAX_NEIGHBOURS ? `show ${MAX_NEIGHBOURS} of ${formatNumber(count)}` :
        `show ${formatNumber(count)}`}</button>`)}`;
}

const listClasses = (vertices) => [...new Set([...vertices.values()].map((vertex) => vertex["@class"]))].sort();

/** Explain why vertices are missing from the graph. Return an empty string if there is nothing to explain. */
function describeOmissions(shownCount, hiddenCount) {
  if (hiddenCount) return `${formatNumber(hiddenCount)} more vertices are not shown: the limit is ${MAX_VERTICES}.`;
  return shownCount ? "" : "The graph shows only records whose class extends V or E.";
}

/** Return the Cytoscape.js style sheet for the page's current colours. */
function buildStyle() {
  const pageStyle = getComputedStyle(document.documentElement);
  const ink = pageStyle.getPropertyValue("--ink");
  const sheet = pageStyle.getPropertyValue("--sheet");
  return [
    { selector: "node", style: {
      label: "data(label)", color: ink, "font-size": 11, "text-valign": "bottom", "text-margin-y": 4,
      "text-background-color": sheet, "text-background-opacity": 0.75,
      width: 22, height: 22, "background-color": (node) => COLOURS[node.data("colour") % COLOURS.length] } },
    { selector: "node:selected", style: { "border-width": 4, "border-color": ink } },
    { selector: "edge", style: {
      width: 1.5, "line-color": "#8b9aa4", "target-arrow-color": "#8b9aa4", "target-arrow-shape": "triangle",
      "curve-style": "bezier", "arrow-scale": 0.8 } },
  ];
}

/** Add the vertices, and the edges between them, that the graph does not contain yet. */
function addElements(graph, vertices, edges) {
  const classNames = listClasses(vertices);
  const addElement = (data) => { if (graph.getElementById(data.id).empty()) graph.add({ data }); };
  for (const vertex of vertices.values()) {
    addElement({ id: vertex["@rid"], label: getLabel(vertex), colour: classNames.indexOf(vertex["@class"]) });
  }
  // A new class can shift the colours of the existing classes.
  graph.nodes().forEach((node) => { node.data("colour", classNames.indexOf(vertices.get(node.id())["@class"])); });
  for (const edge of edges) {
    if (!vertices.has(edge.out) || !vertices.has(edge.in)) continue;
    addElement({ id: edge["@rid"], source: edge.out, target: edge.in });
  }
}

/** Draw the result of a statement, with a panel for the selected vertex. `onDone` gets the vertex count or error. */
export function Graph({ database, statement, onDone }) {
  const container = useRef();
  const graphRef = useRef();
  const [vertices, setVertices] = useState(new Map());
  const [selectedRid, setSelectedRid] = useState("");
  const [note, setNote] = useState("");
  const classes = listClasses(vertices);

  /** Run a query and merge its result into the graph. Return `{ count, origin }`, or nothing after unmounting. */
  async function loadGraph(command, knownVertices) {
    const [{ default: cytoscape }, response] = await Promise.all([
      import("./vendor/cytoscape.js"),
      fetchJson(`graph/${encodeURIComponent(database)}`, { command }),
    ]);
    if (!container.current) return;

    const allVertices = new Map(knownVertices);
    for (const vertex of response.vertices) {
      if (allVertices.size < MAX_VERTICES || allVertices.has(vertex["@rid"])) allVertices.set(vertex["@rid"], vertex);
    }
    const hiddenCount = response.hidden + response.vertices.filter((vertex) => !allVertices.has(vertex["@rid"])).length;
    setNote(describeOmissions(allVertices.size, hiddenCount));
    setVertices(allVertices);

    graphRef.current ??= cytoscape({ container: container.current, maxZoom: 1.5, style: buildStyle() })
      .on("select", "node", (event) => setSelectedRid(event.target.id()));
    const graph = graphRef.current;
    addElements(graph, allVertices, response.edges);
    graph.layout({ name: "cose", animate: false, padding: 30, randomize: knownVertices.size === 0 }).run();
    return { count: allVertices.size, origin: response.origin };
  }

  useEffect(() => {
    setSelectedRid("");
    loadGraph(statement, new Map()).then(
      (outcome) => outcome && onDone(outcome),
      (error) => onDone({ error }),
    );
    return () => {
      graphRef.current?.destroy();
      graphRef.current = undefined;
    };
  }, [database, statement]);

  function selectVertex(id) {
    graphRef.current.nodes().unselect();
    graphRef.current.getElementById(id).select();
  }
  function expandEdges(vertex, field) {
    const edges = `${getDirection(field)}E('${getEdgeClass(field).replace(/['\\]/g, "\\$&")}')`;
    const command = `SELECT expand(${edges}) FROM ${vertex["@rid"]} LIMIT ${MAX_NEIGHBOURS}`;
    loadGraph(command, vertices).catch((error) => setNote(error.message));
  }

  const selectedVertex = vertices.get(selectedRid);
  return html`<div class="graph">
    <div class="viewport" ref=${container} aria-hidden="true"></div>
    <aside aria-label="Vertices">
      ${vertices.size > 0 && html`
        <label>Vertex <select value=${selectedRid} onChange=${(event) => selectVertex(event.target.value)}>
          <option value="">Choose one of ${vertices.size}</option>
          ${[...vertices.values()].map((vertex) => html`<option value=${vertex["@rid"]}>${getLabel(vertex)}</option>`)}
        </select></label>
        <ul class="classes">${classes.map((name, index) => html`<li>
          <span style=${{ background: COLOURS[index % COLOURS.length] }}></span>${name}</li>`)}</ul>`}
      ${note && html`<p role="status">${note}</p>`}
      ${selectedVertex && html`
        <${VertexDetails} vertex=${selectedVertex} vertexCount=${vertices.size} onExpand=${expandEdges} />`}
    </aside>
  </div>`;
}
