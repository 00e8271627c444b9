import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';
import { createContext } from 'preact';
import { useContext, useEffect, useMemo, useRef, useState } from 'preact/hooks';
import { combine, instant, intervalOf, keyOf, range, stepOf } from './api.js';
import { byteRate, bytes, moment, timeTick } from './format.js';
import { flagOf, useMetrics } from './notices.jsx';
import { useView } from './view.jsx';

const dark = matchMedia('(prefers-color-scheme: dark)');
const maxSeries = 12; // more lines are not distinguishable
const powers = Array.from({ length: 60 }, (_, i) => 2 ** i); // tick increments for byte axes

// seriesName builds a legend entry from labels.
const seriesName = (labels) => {
  const { __name__: name = '', ...rest } = labels;
  const values = Object.entries(rest);
  return name + (name && values.length ? '{' : '') + values.map(([k, v]) => (name ? `${k}="${v}"` : v)).join(name ? ', ' : ' ') + (name && values.length ? '}' : '') || 'value';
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

// zoom makes the selected part of a chart the time range.
function zoom(u, { setTime }) {
  const { left, width } = u.select;
  if (!width) return;
  const from = Math.floor(u.posToVal(left, 'x'));
  const end = Math.max(Math.ceil(u.posToVal(left + width, 'x')), from + 10);
  u.setSelect({ width: 0, height: 0 }, false);
  setTime({ seconds: end - from, end });
}

// tickSpace returns the minimum pixels between time ticks. Labels without seconds or a date are
// narrower, but must be a minute apart.
const tickSpace = (u, axis, min, max, width) => (max - min < 240 || max - min >= 86400 ? 90 : Math.max(45, (width * 59) / (max - min)));

// latest returns the value at the end of a line. An older one would make a dead node look busy.
const latest = (line) => line.slice(-3).findLast((y) => y !== null);

// Plot draws the result of a range query. The legend shows the latest values, or those under the
// cursor, rendered by format. Dragging selects a time range. current, if given, maps the names of lines
// to their latest values.
export function Plot({ title, response, current, format, error, flag }) {
  const container = useRef();
  const view = useRef();
  view.current = useView();
  const [theme, setTheme] = useState(dark.matches);
  useEffect(() => {
    const change = () => setTheme(dark.matches);
    dark.addEventListener('change', change);
    return () => dark.removeEventListener('change', change);
  }, []);
  const shown = response && { ...response, result: response.result.length > maxSeries ? [...response.result].sort((a, b) => (last(b) || 0) - (last(a) || 0)).slice(0, maxSeries) : response.result };
  const names = shown ? shown.result.map((s) => seriesName(s.metric)) : [];
  const data = shown && align(shown);
  const legend = useRef();
  legend.current = names.map((name, i) => (current ? current.get(name) : latest(data[i + 1])));
  const chart = useRef();
  useEffect(() => {
    if (!names.length) return undefined;
    const color = (name) => resolveColor(container.current, name);
    const axis = { stroke: color('--muted'), grid: { stroke: color('--line'), width: 1 }, ticks: { show: false } };
    const value = (u, v, i, at) => {
      const x = at === null ? legend.current[i - 1] : v;
      return Number.isFinite(x) ? format(x) : '–';
    };
    const size = () => ({ width: container.current.clientWidth, height: 180 });
    chart.current = new uPlot({
      ...size(),
      padding: [10, 28, 0, 0],
      cursor: { y: false, drag: { setScale: false, dist: 5 } },
      hooks: { setSelect: [(u) => zoom(u, view.current)] },
      series: [{ value: (_, t) => (t === null ? '' : moment(t * 1000)) }, ...names.map((label, i) => ({ label, stroke: color(`--series-${(i % 6) + 1}`), dash: i < 6 ? undefined : [4, 3], width: 2, points: { show: false }, value }))],
      axes: [
        { ...axis, size: 26, space: tickSpace, values: (u, ticks) => ticks.map((t) => timeTick(t, u.scales.x.max - u.scales.x.min)) },
        { ...axis, size: 78, space: 24, values: (_, ticks) => ticks.map(format), ...([byteRate, bytes].includes(format) && { incrs: powers }) },
      ],
      scales: { y: { range: (_, low, high) => [Math.min(0, low), high > 0 ? high * 1.05 : 1] } },
    }, data, container.current);
    const observer = new ResizeObserver(() => chart.current.setSize(size()));
    observer.observe(container.current);
    return () => {
      observer.disconnect();
      chart.current.destroy();
      chart.current = undefined;
    };
  }, [names.join('\n'), theme]);
  useEffect(() => { chart.current?.setData(data); }, [response, legend.current.join()]);
  return (
    <figure class="card">
      <figcaption>{title}{flag}</figcaption>
      {error && <p class="problem" role="status">{error}</p>}
      <div ref={container} class="plot" role="img" aria-label={`${title}: ${names.map((name, i) => `${name} ${format(legend.current[i]) || 'unknown'}`).join(', ') || 'no data'}`} />
      {!names.length && <p class="empty">{response ? 'No data in this time range.' : error || flag ? 'Unknown.' : 'Loading…'}</p>}
      {response?.result.length > maxSeries && <p class="description">Top {maxSeries} of {response.result.length} series.</p>}
    </figure>
  );
}

// DownSince provides the start of the outage of the plotted node, in Unix seconds.
export const DownSince = createContext();

// overrideAfter replaces the values after a time. Rate windows, the lookback and VictoriaMetrics'
// latency offset all continue the lines of a dead node.
const overrideAfter = (response, time, value) => ({
  ...response, result: response.result.map((s) => ({ ...s, values: s.values?.map(([t, v]) => [t, t > time ? value : v]) })),
});

// History plots queries over the time range. lines receives the window for rates, and returns the
// queries by the name of their line, or one query that labels its own lines. whileDown is the value
// during an outage.
export function History({ lines, whileDown = NaN, ...plot }) {
  const { time, recentSeconds } = useView();
  const queryOver = (seconds) => {
    const queries = lines(`[${seconds}s]`);
    return typeof queries === 'string' ? queries : combine('line', queries);
  };
  const key = `${queryOver(recentSeconds)}\n${keyOf(time)}`;
  const state = useMetrics(key, range(queryOver(Math.max(recentSeconds, 2 * stepOf(time.seconds))), time), Math.max(5, intervalOf(time)));
  const since = useContext(DownSince);

  // The last point of a long range averages over minutes, and would show traffic that has long ended.
  const recent = useMetrics(key, time.end ? async () => undefined : instant(queryOver(recentSeconds), time), 5);
  const current = !time.end && new Map(recent.value?.result.map((s) => [seriesName(s.metric), since ? whileDown : Number(s.value[1])]));
  const response = useMemo(() => (since && state.value ? overrideAfter(state.value, since, whileDown) : state.value), [state.value, since]);
  return <Plot {...plot} response={response} current={current} flag={flagOf(state) ?? flagOf(recent)} />;
}
