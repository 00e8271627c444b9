import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';
import { useEffect, useRef, useState } from 'preact/hooks';
import { byteRate, clock, moment } from './format.js';

const dark = matchMedia('(prefers-color-scheme: dark)');
const most = 12; // lines that can still be told apart
const powers = Array.from({ length: 60 }, (_, i) => 2 ** i); // between the marks of an axis of bytes

// nameOf names a line by its labels; words has better ones for some values.
const nameOf = (labels, words = {}) => {
  const { __name__: name = '', ...rest } = labels;
  const values = Object.entries(rest);
  return name + (name && values.length ? '{' : '') + values.map(([k, v]) => (name ? `${k}="${v}"` : words[v] ?? v)).join(name ? ', ' : ' ') + (name && values.length ? '}' : '') || 'value';
};

// align returns what uPlot draws: the times, and for each series a value or null for each time.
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

// colourOf returns a colour of the style sheet as a canvas takes it.
function colourOf(element, name) {
  element.style.color = `var(${name})`;
  const { color } = getComputedStyle(element);
  element.style.color = '';
  return color;
}

const last = (s) => s.values?.at(-1)?.[1];

// Plot draws the answer to a range query, with the last values, or those below the pointer. text writes a value.
export function Plot({ title, answer, text, error, names: words }) {
  const box = useRef();
  const [theme, setTheme] = useState(dark.matches);
  useEffect(() => {
    const change = () => setTheme(dark.matches);
    dark.addEventListener('change', change);
    return () => dark.removeEventListener('change', change);
  }, []);
  const shown = answer && { ...answer, result: answer.result.length > most ? [...answer.result].sort((a, b) => (last(b) || 0) - (last(a) || 0)).slice(0, most) : answer.result };
  const names = shown ? shown.result.map((s) => nameOf(s.metric, words)) : [];
  const chart = useRef();
  useEffect(() => {
    if (!names.length) return undefined;
    const colour = (name) => colourOf(box.current, name);
    const axis = { stroke: colour('--quiet'), grid: { stroke: colour('--line'), width: 1 }, ticks: { show: false } };
    const value = (u, v, i, at) => {
      const x = at === null ? u.data[i].findLast((y) => y !== null) : v;
      return x === null || x === undefined ? '–' : text(x);
    };
    const size = () => ({ width: box.current.clientWidth, height: 150 });
    chart.current = new uPlot({
      ...size(),
      series: [{ value: (_, t) => (t === null ? '' : clock(t * 1000)) }, ...names.map((label, i) => ({ label, stroke: colour(`--series-${(i % 6) + 1}`), dash: i < 6 ? undefined : [4, 3], width: 2, value }))],
      axes: [
        { ...axis, size: 26, values: (_, ticks) => ticks.map((t) => moment(t, answer.end - answer.start)) },
        { ...axis, size: 74, values: (_, ticks) => ticks.map(text), ...(text === byteRate && { incrs: powers }) },
      ],
      scales: { y: { range: (_, low, high) => [Math.min(0, low), high > 0 ? high * 1.05 : 1] } },
    }, align(shown), box.current);
    const fit = new ResizeObserver(() => chart.current.setSize(size()));
    fit.observe(box.current);
    return () => {
      fit.disconnect();
      chart.current.destroy();
      chart.current = undefined;
    };
  }, [names.join('\n'), theme]);
  useEffect(() => { chart.current?.setData(align(shown)); }, [answer]);
  return (
    <figure class="card">
      <figcaption>{title}</figcaption>
      {error && <p class="trouble" role="status">{error}</p>}
      <div ref={box} class="plot" role="img" aria-label={`${title}: ${shown?.result.map((s, i) => `${names[i]} ${text(Number(last(s)))}`).join(', ') || 'nothing yet'}`} />
      {!names.length && <p class="empty">{answer ? 'Nothing yet.' : 'Asking…'}</p>}
      {answer?.result.length > most && <p class="about">The {most} highest of {answer.result.length} lines.</p>}
    </figure>
  );
}
