// Tables of attached sources and of the destinations of drains.
import { combine, instant } from './api.js';
import { bytes, count, moment, percent, seconds } from './format.js';
import { flagOf, useMetrics } from './notices.jsx';
import { Table } from './table.jsx';
import { useView } from './view.jsx';

// useLocations returns the properties of a table with a row for each location at the end of the time
// range. A row's keys are the names of its metrics, which include the drain's own in shared.
function useLocations(kind, names, shared = []) {
  const { time, recentSeconds } = useView();
  // The usual lookback would keep a detached source for five minutes.
  const select = (prefix) => (name) => [name, `last_over_time(benchfs_job_${prefix}_${name}[${recentSeconds}s])`];
  const own = [...names, 'size_bytes', 'files', 'fetched_bytes', 'errors_total', 'error_time_seconds'];
  const query = combine('column', Object.fromEntries([...own.map(select(kind)), ...shared.map(select('drain'))]));
  const state = useMetrics(`${query}\n${time.end}`, instant(query, time), 5);

  const rows = new Map();
  const common = {};
  // In this order, a location's latest message replaces the others.
  const samples = [...(state.value?.result ?? [])].sort((a, b) => a.value[1] - b.value[1]);
  for (const { metric: { dir, location, column, message }, value } of samples) {
    const key = `${dir}\n${location}`;
    if (dir && !rows.has(key)) rows.set(key, { key, dir, location });
    const row = rows.get(key) ?? common;
    row[column] = Number(value[1]);
    if (message) Object.assign(row, { message: `${moment(row[column] * 1000)}: ${message}`, level: 'warn' });
  }
  return { rows: state.value && [...rows.values()].map((r) => ({ ...r, ...common })), flag: flagOf(state), sort: 'dir', ascending: true };
}

const size = (key, title, hint) => ({ key: `${key}_bytes`, title, hint, format: bytes });
const nameColumns = (title) => [{ key: 'dir', title: 'Directory' }, { key: 'location', title, class: 'path' }, { key: 'files', title: 'Files', format: count }];
const errorColumns = (hint) => [{ key: 'errors_total', title: 'Errors', format: count, hint }, { key: 'message', title: 'Recent problem', class: 'path', hideIfZero: true }];

function describeFill({ size_bytes: total, filled_bytes: filled }) {
  if (total === undefined) return 'on demand';
  if (filled === undefined) return 'listing';
  return percent(filled < total ? Math.floor((100 * filled) / total) / 100 : 1);
}

export function Sources() {
  const table = useLocations('source', ['filled_bytes', 'cached_bytes', 'served_bytes']);
  const columns = [
    ...nameColumns('Source'), { ...size('size', 'Size'), format: (v) => bytes(v) || 'unknown' }, { key: 'progress', title: 'Progress', class: 'number' },
    size('fetched', 'Fetched', 'From the source'), size('cached', 'Cached'), size('served', 'Served', 'To the mounts, including their readahead'), ...errorColumns('Requests that have failed or hung'),
  ];
  return (
    <Table id="sources" title="Attached sources" description="Files, size and progress cover what is downloaded in the background. A source that is only read on demand is not listed, so its size is unknown." empty="None reported."
      {...table} columns={columns} rows={table.rows?.map((r) => ({ ...r, progress: describeFill(r) }))} />
  );
}

export function Destinations() {
  const table = useLocations('destination', ['released_bytes'], ['backlog_bytes', 'safe_age_seconds']);
  const columns = [
    ...nameColumns('Destination'), size('size', 'Size', 'Of the published snapshot'), size('released', 'Released', 'Data that the nodes only cache, or do not have'),
    size('fetched', 'Fetched', 'Back from the destination'), size('backlog', 'Left in round', 'Still to copy in this round, without what was written since it began'),
    { key: 'safe_age_seconds', title: 'Age', format: seconds, hint: 'The work that a kill would cost' }, ...errorColumns('Failed rounds and reads'),
  ];
  return <Table id="destinations" title="Drains" description="All destinations advance together, and share one round and age." empty="None reported." {...table} columns={columns} />;
}
