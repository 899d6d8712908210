// Lines over time, drawn by uPlot.

import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { formatNumber } from "./common.js";

const HEIGHT = 220;
// Pixels left of the chart for its scale, and right of it for the last time. `.steps` in page.css has the same margins.
const Y_AXIS_WIDTH = 64;
const RIGHT_PADDING = 26;
// The pixels of a dash and of a gap, by the CSS name of a line style.
const DASHES = { solid: [], dashed: [8, 5], dotted: [3, 3] };

const getColour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);

/** A canvas does not follow the style sheet, so the chart is drawn again when this result changes. */
function useDarkScheme() {
  const [query] = useState(() => matchMedia("(prefers-color-scheme: dark)"));
  const [isDark, setDark] = useState(query.matches);
  useEffect(() => {
    const update = () => setDark(query.matches);
    query.addEventListener("change", update);
    return () => query.removeEventListener("change", update);
  }, []);
  return isDark;
}

function shadePeriods(plot, periods) {
  const { ctx, bbox } = plot;
  const toX = (unixMs) =>
    Math.min(Math.max(plot.valToPos(unixMs / 1000, "x", true), bbox.left), bbox.left + bbox.width);
  ctx.save();
  ctx.fillStyle = getColour("--shade");
  for (const { startMs, endMs } of periods) ctx.fillRect(toX(startMs), bbox.top, toX(endMs) - toX(startMs), bbox.height);
  ctx.restore();
}

/** `getProperties` returns the current properties of the TimeChart, which change while the plot exists. */
function buildOptions(getProperties, width) {
  const { lines, unit = "", withPoints = false, withLegend = false } = getProperties();
  const axis = { stroke: getColour("--soft"), grid: { stroke: getColour("--line"), width: 1 }, ticks: { show: false } };
  return {
    width,
    height: HEIGHT,
    padding: [10, RIGHT_PADDING, 0, 0],
    cursor: { show: withLegend, drag: { x: false, y: false } },
    legend: { show: withLegend },
    scales: {
      x: { range: () => [getProperties().startMs / 1000, getProperties().endMs / 1000] },
      y: { range: (_, __, top) => [0, (top || 1) * 1.15] },
    },
    axes: [
      { ...axis, size: 30, space: 80, values: "{HH}:{mm}:{ss}" },
      { ...axis, size: Y_AXIS_WIDTH, values: (_, ticks) => ticks.map((tick) => `${formatNumber(tick)}${unit}`) },
    ],
    series: [
      { value: "{HH}:{mm}:{ss}" },
      ...lines.map(({ label, colour, style = "solid" }) => ({
        label,
        stroke: getColour(colour),
        width: 2,
        dash: DASHES[style].map((pixels) => pixels * devicePixelRatio),
        points: { show: withPoints, size: 5 },
      })),
    ],
    hooks: { drawClear: [(plot) => shadePeriods(plot, getProperties().shadedPeriods ?? [])] },
  };
}

const buildData = ({ timesMs, lines }) => [timesMs.map((unixMs) => unixMs / 1000), ...lines.map(({ values }) => values)];

/**
 * A chart from `startMs` to `endMs`. Each of the `lines` has a `label`, the name of a `colour` in the style sheet, an
 * optional `style`, and `values` for the `timesMs`, where null leaves a gap. Each of the `shadedPeriods` has a
 * `startMs` and an `endMs`.
 */
export function TimeChart(properties) {
  const container = useRef();
  const plot = useRef();
  const latest = useRef();
  latest.current = properties;
  const isDark = useDarkScheme();
  const lineLabels = properties.lines.map(({ label }) => label).join();
  useLayoutEffect(() => {
    let cancelled = false;
    const resize = () => plot.current?.setSize({ width: container.current.clientWidth, height: HEIGHT });
    const observer = new ResizeObserver(resize);
    import("./vendor/uplot.js").then(({ default: Plot }) => {
      if (cancelled) return;
      const options = buildOptions(() => latest.current, container.current.clientWidth);
      plot.current = new Plot(options, buildData(latest.current), container.current);
      observer.observe(container.current);
    });
    return () => {
      cancelled = true;
      observer.disconnect();
      plot.current?.destroy();
      plot.current = undefined;
    };
  }, [lineLabels, isDark]);
  useLayoutEffect(() => { plot.current?.setData(buildData(properties)); });
  return html`<div class="chart" ref=${container} role="img" aria-label=${properties.label}></div>`;
}
