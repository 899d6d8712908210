// A time series chart, drawn with uPlot.

import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { formatNumber } from "./common.js";

const HEIGHT = 220;
// The margins in pixels for the y axis and for the last time label.
const Y_AXIS_WIDTH = 64;
const RIGHT_PADDING = 26;
// The dash and gap lengths in pixels, by CSS line style.
const DASHES = { solid: [], dashed: [8, 5], dotted: [3, 3] };

const getColour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);

/** Return whether dark mode is active. A canvas ignores the style sheet, so it must be redrawn when this changes. */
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

/** Build the uPlot options. `getProperties` returns the latest TimeChart properties, which change between draws. */
function buildOptions(getProperties, width) {
  const { lines } = getProperties();
  const axis = { stroke: getColour("--soft"), grid: { stroke: getColour("--line"), width: 1 }, ticks: { show: false } };
  return {
    width,
    height: HEIGHT,
    padding: [10, RIGHT_PADDING, 0, 0],
    cursor: { show: false },
    legend: { show: false },
    scales: {
      x: { range: () => [getProperties().startMs / 1000, getProperties().endMs / 1000] },
      y: { range: (_, __, top) => [0, (top || 1) * 1.15] },
    },
    axes: [
      { ...axis, size: 30, space: 80, values: "{HH}:{mm}:{ss}" },
      { ...axis, size: Y_AXIS_WIDTH, values: (_, ticks) => ticks.map((tick) => formatNumber(tick)) },
    ],
    series: [
      { value: "{HH}:{mm}:{ss}" },
      ...lines.map(({ label, colour, style = "solid" }) => ({
        label,
        stroke: getColour(colour),
        width: 2,
        dash: DASHES[style].map((pixels) => pixels * devicePixelRatio),
        points: { show: false },
      })),
    ],
    hooks: { drawClear: [(plot) => shadePeriods(plot, getProperties().shadedPeriods ?? [])] },
  };
}

const buildData = ({ timesMs, lines }) => [timesMs.map((unixMs) => unixMs / 1000), ...lines.map(({ values }) => values)];

/**
 * A line chart from `startMs` to `endMs`.
 *
 * Each item of `lines` has a `label`, a `colour` (a CSS variable name), an optional `style`, and `values` with one
 * value per item of `timesMs`. Null leaves a gap. Each item of `shadedPeriods` has a `startMs` and an `endMs`.
 */
export function TimeChart(properties) {
  const container = useRef();
  const plot = useRef();
  const latest = useRef();
  latest.current = properties;
  const isDark = useDarkScheme();
  const lineLabels = properties.lines.map(({ label }) => label).join();

  // Recreate the plot only when the set of lines or the colour scheme changes. Other renders just update its data.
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
