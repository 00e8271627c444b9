import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';
import { useEffect, useRef, useState } from 'preact/hooks';
import { byteRate, timeOfDay, timeTick } from './format.js';

const dark = matchMedia('(prefers-color-scheme: dark)');
const maxSeries = 12; // more lines are not distinguishable
const powers = Array.from({ length: 60 }, (_, i) => 2 ** i); // tick increments for byte axes

// seriesName builds a legend entry from labels. aliases maps label values to display names.
const seriesName = (labels, aliases = {}) => {
  const { __name__: name = '', ...rest } = labels;
  const values = Object.entries(rest);
  return name + (name && values.length ? '{' : '') + values.map(([k, v]) => (name ? `${k}="${v}"` : aliases[v] ?? v)).join(name ? ', ' : ' ') + (name && values.length ? '}' : '') || 'value';
};

// align converts a range result to uPlot's format: the timestamps, then one array per series with
// null for gaps.
function align({ start, end, step, result }) {
  const times = [];
  for (let t = start; t <= end; t += step) times.push(t);
  const lines = result.map(({ values = [] }) => {
    const line = times.map(() => null);
    for (const [t, v] of values) line[Math.round((t - start) / step)] = Number.isFinite(+v) ? +v : null;
    return line;
  });
  return [times, ...lines];
}

// resolveColor resolves a CSS variable to a color that a canvas accepts.
function resolveColor(element, name) {
  element.style.color = `var(${name})`;
  const { color } = getComputedStyle(element);
  element.style.color = '';
  return color;
}

const last = (s) => s.values?.at(-1)?.[1];

// Plot draws the result of a range query. The legend shows the latest values, or those under the
// cursor, rendered by format.
export function Plot({ title, response, format, error, names: aliases }) {
  const container = useRef();
  const [theme, setTheme] = useState(dark.matches);
  useEffect(() => {
    const change = () => setTheme(dark.matches);
    dark.addEventListener('change', change);
    return () => dark.removeEventListener('change', change);
  }, []);
  const shown = response && { ...response, result: response.result.length > maxSeries ? [...response.result].sort((a, b) => (last(b) || 0) - (last(a) || 0)).slice(0, maxSeries) : response.result };
  const names = shown ? shown.result.map((s) => seriesName(s.metric, aliases)) : [];
  const chart = useRef();
  useEffect(() => {
    if (!names.length) return undefined;
    const color = (name) => resolveColor(container.current, name);
    const axis = { stroke: color('--muted'), grid: { stroke: color('--line'), width: 1 }, ticks: { show: false } };
    const value = (u, v, i, at) => {
      const x = at === null ? u.data[i].findLast((y) => y !== null) : v;
      return x === null || x === undefined ? '–' : format(x);
    };
    const size = () => ({ width: container.current.clientWidth, height: 150 });
    chart.current = new uPlot({
      ...size(),
      series: [{ value: (_, t) => (t === null ? '' : timeOfDay(t * 1000)) }, ...names.map((label, i) => ({ label, stroke: color(`--series-${(i % 6) + 1}`), dash: i < 6 ? undefined : [4, 3], width: 2, value }))],
      axes: [
        { ...axis, size: 26, values: (_, ticks) => ticks.map((t) => timeTick(t, response.end - response.start)) },
        { ...axis, size: 74, values: (_, ticks) => ticks.map(format), ...(format === byteRate && { incrs: powers }) },
      ],
      scales: { y: { range: (_, low, high) => [Math.min(0, low), high > 0 ? high * 1.05 : 1] } },
    }, align(shown), container.current);
    const observer = new ResizeObserver(() => chart.current.setSize(size()));
    observer.observe(container.current);
    return () => {
      observer.disconnect();
      chart.current.destroy();
      chart.current = undefined;
    };
  }, [names.join('\n'), theme]);
  useEffect(() => { chart.current?.setData(align(shown)); }, [response]);
  return (
    <figure class="card">
      <figcaption>{title}</figcaption>
      {error && <p class="problem" role="status">{error}</p>}
      <div ref={container} class="plot" role="img" aria-label={`${title}: ${shown?.result.map((s, i) => `${names[i]} ${format(Number(last(s)))}`).join(', ') || 'no data'}`} />
      {!names.length && <p class="empty">{response ? 'No data.' : 'Loading…'}</p>}
      {response?.result.length > maxSeries && <p class="description">Top {maxSeries} of {response.result.length} series.</p>}
    </figure>
  );
}
