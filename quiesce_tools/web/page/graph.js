// A graph of vertices and edges. It grows by the neighbours that the user asks for, up to a limit.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { ask, number } from "./parts.js";

const VERTICES = 300;
const NEIGHBOURS = 50;
const COLOURS = ["#2f8797", "#b06a12", "#8461bd", "#4d8a45", "#bb4f7a", "#5079c2", "#92762c", "#6d7a84"];

function label(vertex) {
  const texts = Object.entries(vertex).filter(([name, value]) => name[0] !== "@" && typeof value === "string");
  const [, text] = texts.find(([name]) => /name|title|label/i.test(name)) ?? texts[0] ?? ["", vertex["@rid"]];
  return text.length > 24 ? `${text.slice(0, 23)}…` : text;
}

/** `out_Knows` leads to the edges of class Knows that begin at the vertex. */
const edgeClass = (field) => field.replace(/^(out|in)_/, "") || "E";
const direction = (field) => (field.startsWith("out_") ? "out" : "in");

function Vertex({ vertex, shown, expand }) {
  const fields = Object.entries(vertex).filter(([name]) => name[0] !== "@");
  return html`<h3>${vertex["@class"]} ${vertex["@rid"]}</h3>
    <dl>${fields.slice(0, 30).map(([name, value]) => html`<dt>${name}</dt>
      <dd>${(typeof value === "string" ? value : JSON.stringify(value)).slice(0, 200)}</dd>`)}</dl>
    ${Object.entries(vertex["@edges"]).map(([field, count]) => html`<button type="button" disabled=${shown >= VERTICES}
      onClick=${() => expand(vertex, field)}>${direction(field) === "out" ? "→" : "←"} ${edgeClass(field)}:
      ${" "}${count > NEIGHBOURS ? `show ${NEIGHBOURS} of ${number(count)}` : `show ${number(count)}`}</button>`)}`;
}

export function Graph({ database, statement, onDone }) {
  const place = useRef();
  const drawing = useRef();
  const [vertices, setVertices] = useState(new Map());
  const [chosen, setChosen] = useState("");
  const [note, setNote] = useState("");
  const classes = [...new Set([...vertices.values()].map((one) => one["@class"]))].sort();

  async function load(command, known) {
    const [{ default: cytoscape }, found] = await Promise.all([
      import("./vendor/cytoscape.js"),
      ask(`graph/${encodeURIComponent(database)}`, { command }),
    ]);
    if (!place.current) return;
    const all = new Map(known);
    for (const one of found.vertices) if (all.size < VERTICES || all.has(one["@rid"])) all.set(one["@rid"], one);
    const hidden = found.hidden + found.vertices.filter((one) => !all.has(one["@rid"])).length;
    setNote(hidden ? `${number(hidden)} more vertices are not shown: a graph has at most ${VERTICES}.`
      : all.size ? "" : "The graph shows only records whose class extends V or E.");
    setVertices(all);
    const order = [...new Set([...all.values()].map((one) => one["@class"]))].sort();
    const colours = getComputedStyle(document.documentElement);
    const [ink, sheet] = ["--ink", "--sheet"].map((name) => colours.getPropertyValue(name));
    drawing.current ??= cytoscape({
      container: place.current,
      maxZoom: 1.5,
      style: [
        { selector: "node", style: {
          label: "data(label)", color: ink, "font-size": 11, "text-valign": "bottom", "text-margin-y": 4,
          "text-background-color": sheet, "text-background-opacity": 0.75,
          width: 22, height: 22, "background-color": (node) => COLOURS[node.data("colour") % COLOURS.length] } },
        { selector: "node:selected", style: { "border-width": 4, "border-color": ink } },
        { selector: "edge", style: {
          width: 1.5, "line-color": "#8b9aa4", "target-arrow-color": "#8b9aa4", "target-arrow-shape": "triangle",
          "curve-style": "bezier", "arrow-scale": 0.8 } },
      ],
    }).on("select", "node", (event) => setChosen(event.target.id()));
    const drawn = drawing.current;
    const add = (data) => { if (drawn.getElementById(data.id).empty()) drawn.add({ data }); };
    for (const one of all.values()) add({ id: one["@rid"], label: label(one), colour: order.indexOf(one["@class"]) });
    drawn.nodes().forEach((node) => { node.data("colour", order.indexOf(all.get(node.id())["@class"])); });
    for (const one of found.edges) {
      if (all.has(one.out) && all.has(one.in)) add({ id: one["@rid"], source: one.out, target: one.in });
    }
    drawn.layout({ name: "cose", animate: false, padding: 30, randomize: known.size === 0 }).run();
    return all.size;
  }

  useEffect(() => {
    setChosen("");
    load(statement, new Map()).then(
      (count) => count !== undefined && onDone({ count }),
      (error) => onDone({ error }),
    );
    return () => {
      drawing.current?.destroy();
      drawing.current = undefined;
    };
  }, [database, statement]);

  function choose(id) {
    drawing.current.nodes().unselect();
    drawing.current.getElementById(id).select();
  }
  function expand(vertex, field) {
    const edges = `${direction(field)}E('${edgeClass(field).replace(/['\\]/g, "\\$&")}')`;
    const command = `SELECT expand(${edges}) FROM ${vertex["@rid"]} LIMIT ${NEIGHBOURS}`;
    load(command, vertices).catch((error) => setNote(error.message));
  }

  const vertex = vertices.get(chosen);
  return html`<div class="graph">
    <div class="drawing" ref=${place} aria-hidden="true"></div>
    <aside aria-label="Vertices">
      ${vertices.size > 0 && html`
        <label>Vertex <select value=${chosen} onChange=${(event) => choose(event.target.value)}>
          <option value="">Choose one of ${vertices.size}</option>
          ${[...vertices.values()].map((one) => html`<option value=${one["@rid"]}>${label(one)}</option>`)}
        </select></label>
        <ul class="classes">${classes.map((name, place) => html`<li>
          <span style=${{ background: COLOURS[place % COLOURS.length] }}></span>${name}</li>`)}</ul>`}
      ${note && html`<p role="status">${note}</p>`}
      ${vertex && html`<${Vertex} vertex=${vertex} shown=${vertices.size} expand=${expand} />`}
    </aside>
  </div>`;
}
