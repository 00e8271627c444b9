// The page and the time range. Both are kept in the URL, so that links can be shared.
import { createContext } from 'preact';
import { useContext, useEffect, useState } from 'preact/hooks';
import { combine, instant, now, usePoll } from './api.js';
import { moment, seconds } from './format.js';

export const View = createContext();

// useView returns the results of useTiming and useLocation, and the cluster status.
export const useView = () => useContext(View);

const defaultSeconds = 900;
const spans = [[60, 'minute'], [300, '5 minutes'], [900, '15 minutes'], [3600, 'hour'], [6 * 3600, '6 hours'], [86400, 'day'], [7 * 86400, 'week'], [30 * 86400, '30 days']];

const timingQuery = combine('name', { start: 'max(benchfs_job_start_time_seconds)', interval: 'max(benchfs_metrics_push_interval_seconds)' });
const defaultPushSeconds = 10;

// useTiming returns the start of the job that owns the cluster, if any, and the shortest window for
// rates. A rate outlasts its traffic by that window, which must hold two samples even if one is late.
export function useTiming() {
  const { value } = usePoll('timing', instant(timingQuery, {}), 5);
  const { start, interval = 0 } = Object.fromEntries(value?.result.map((s) => [s.metric.name, Number(s.value[1])]) ?? []);
  return { jobStart: start, recentSeconds: Math.ceil(2.5 * Math.max(interval, defaultPushSeconds)) };
}

// defaultRange returns the time range of a URL that has none.
const defaultRange = (jobStart) => (jobStart ? { seconds: Math.max(10, now() - jobStart), isDefault: true, isJob: true } : { seconds: defaultSeconds, isDefault: true });

const parseTime = (text) => Math.floor(/^\d+$/.test(text) ? Number(text) : Date.parse(text) / 1000);

// parseRange returns a time range: its length in seconds, and its end in Unix seconds unless it ends now.
function parseRange({ over, from, to }) {
  if (from === undefined && to === undefined) {
    const length = Math.floor(over);
    if (length >= 10 && length < 1e9) return { seconds: length };
  }
  const [start, end] = [parseTime(from), parseTime(to)];
  return start < end && end < 1e11 ? { seconds: end - start, end } : { seconds: defaultSeconds, invalid: true };
}

function formatRange({ seconds: length, end, isDefault }) {
  const iso = (t) => new Date(t * 1000).toISOString().replace('.000', '');
  return end ? { from: iso(end - length), to: iso(end) } : { over: !isDefault && length };
}

// useLocation returns the URL's parameters and time range, and functions that change them.
export function useLocation(jobStart) {
  const [search, setSearch] = useState(location.search);
  useEffect(() => {
    const change = () => setSearch(location.search);
    addEventListener('popstate', change);
    return () => removeEventListener('popstate', change);
  }, []);
  const { over, from, to, ...params } = Object.fromEntries(new URLSearchParams(search));
  const time = (over ?? from ?? to) === undefined ? defaultRange(jobStart) : parseRange({ over, from, to });
  const href = (page, range = time) => {
    const all = new URLSearchParams(Object.entries({ ...page, ...formatRange(range) }).filter(([, v]) => v));
    return `?${String(all).replaceAll('%3A', ':').replaceAll('%2F', '/')}`;
  };
  const go = (page, range) => {
    history.pushState(null, '', href(page, range));
    setSearch(location.search);
  };
  return { params, time, href, go, setTime: (range) => go(params, range) };
}

// Link leads to another page with the same time range, unless time is given.
export function Link({ to, time, ...rest }) {
  const { href, go } = useView();
  const follow = (e) => {
    if (e.button || e.ctrlKey || e.metaKey || e.shiftKey || e.altKey) return; // a new tab or window
    e.preventDefault();
    go(to, time);
    scrollTo(0, 0);
  };
  return <a href={href(to, time)} onClick={follow} {...rest} />;
}

// around returns the time range that surrounds a time in milliseconds.
export const around = (time) => ({ seconds: 900, end: Math.floor(time / 1000) + 450 });

// contains reports whether a time in milliseconds lies in a range.
export const contains = ({ seconds: length, end }, time) => time >= ((end ?? now()) - length) * 1000 && !(time > (end + 1) * 1000);

export function Select({ label, value, options, onChange }) {
  return (
    <label>
      {label}{' '}
      <select value={value} onChange={(e) => onChange(e.currentTarget.value)}>
        {options.map(([v, text]) => <option key={v} value={v}>{text}</option>)}
      </select>
    </label>
  );
}

// TimePicker selects a range that ends now, or edits a fixed one.
export function TimePicker() {
  const { time, setTime, jobStart } = useView();
  const options = spans.map(([length, name]) => [length, `Last ${name}`]);
  if (jobStart) options.unshift(['job', 'This job']);
  if (!time.end && !time.isJob && !spans.some(([length]) => length === time.seconds)) options.push([time.seconds, `Last ${seconds(time.seconds)}`]);
  const choose = (v) => setTime({ fixed: { seconds: time.seconds, end: now() }, job: defaultRange(jobStart) }[v] ?? { seconds: Number(v) });
  const zoomOut = () => setTime({ seconds: 2 * time.seconds, end: Math.max(time.end, Math.min(now(), time.end + Math.floor(time.seconds / 2))) });
  return (
    <div id="time" class="filters">
      <Select label="Time" value={time.end ? 'fixed' : time.isJob ? 'job' : time.seconds} options={[...options, ['fixed', 'Fixed range']]} onChange={choose} />
      {time.end && <FixedRange key={`${time.seconds} ${time.end}`} time={time} setTime={setTime} />}
      {time.end && <button type="button" onClick={zoomOut}>Zoom out</button>}
    </div>
  );
}

function FixedRange({ time, setTime }) {
  const local = (t) => new Date((t - new Date(t * 1000).getTimezoneOffset() * 60) * 1000).toISOString().slice(0, 19);
  const submit = (e) => {
    e.preventDefault();
    const { from, to } = e.currentTarget.elements;
    const range = parseRange({ from: from.value, to: to.value });
    to.setCustomValidity(range.invalid ? 'The end must be later than the start.' : '');
    if (to.reportValidity()) setTime(range);
  };
  return (
    <form onSubmit={submit} noValidate>
      <input name="from" aria-label="From" type="datetime-local" step={1} defaultValue={local(time.end - time.seconds)} />
      <input name="to" aria-label="To" type="datetime-local" step={1} defaultValue={local(time.end)} />
      <button type="submit">Apply</button>
    </form>
  );
}

// describeRange returns a time range in words.
export const describeRange = ({ seconds: length, end }) =>
  (end ? `${moment((end - length) * 1000)} to ${moment(end * 1000)}` : `last ${spans.find(([s]) => s === length)?.[1] ?? seconds(length)}`);
