import { instant, usePoll } from './ask.js';
import { byteRate, count, percent, seconds, spent } from './format.js';
import { Table } from './table.jsx';

const time = { key: 'time', title: 'Time', text: spent, bar: true, hint: 'Time spent in each second, by all together' };
const mean = { key: 'mean', title: 'Mean', text: seconds, hint: 'Time that one takes', of: (r) => r.time / r.rate };
const slow = { key: 'slow', title: '99 %', text: seconds, hint: '99 of 100 take less' };
const rate = (title) => ({ key: 'rate', title, text: count, hint: 'In each second' });
const failed = { key: 'failed', title: 'Failed', text: count, hint: 'In each second: denied, broken or without an answer', rare: true };
const traffic = [{ key: 'in', title: 'In', text: byteRate }, { key: 'out', title: 'Out', text: byteRate }];

// scope writes queries for some labels, for all nodes or one, over a time.
function scope({ node, over }, labels) {
  const by = labels.join(', ');
  const of = (name, ...match) => `${name}{${[...match, ...(node && node !== 'each' ? [`instance=${JSON.stringify(node)}`] : [])].join(', ')}}`;
  const perSecond = (name, ...match) => `sum by (${by}) (rate(${of(name, ...match)}[${over}s]))`;
  return {
    perSecond,
    now: (how, name, ...match) => `${how} by (${by}) (${of(name, ...match)})`,
    slow: (name, ...match) => `histogram_quantile(0.99, sum by (${by}, le) (rate(${of(name, ...match)}[${over}s])))`,
    // requests are the columns that zones of requests have in common.
    requests: (kind, ...match) => ({
      rate: perSecond(`benchfs_${kind}_requests_total`, ...match),
      failed: perSecond(`benchfs_${kind}_requests_total`, 'class=~"denied|broken|timeout"', ...match),
      in: perSecond(`benchfs_${kind}_bytes_total`, 'direction="in"', ...match),
      out: perSecond(`benchfs_${kind}_bytes_total`, 'direction="out"', ...match),
    }),
  };
}

const cacheStatuses = {
  hit: 'Answered from the cache', miss: 'Fetched', expired: 'Too old, and had changed', revalidated: 'Too old, and had not changed',
  stale: 'Answered from the cache after its time, since its source was away', updating: 'Being written, or fetched by another',
  scarce: 'Not kept, since it was seldom asked for', bypass: 'Read past the cache',
};

// uses is a table of what clients tell the leader of themselves. The time is what programs have waited.
const uses = (filter, name, title, about) => ({
  id: title.toLowerCase(), title, about, labels: { name }, whole: true,
  columns: [time, rate('Requests'), mean, failed, { key: 'out', title: 'Read', text: byteRate }, { key: 'in', title: 'Written', text: byteRate }],
  queries: (q) => ({ time: q.perSecond('benchfs_filter_request_seconds_sum', `filter="${filter}"`), ...q.requests('filter', `filter="${filter}"`) }),
});

// Each table has the labels that tell its rows apart, queries by column, and the columns as they are shown.
const tables = [
  {
    id: 'peers', title: 'Peers', about: 'Nodes that other nodes call, for names, file data or metrics.', labels: { server: 'Peer', upstream: 'For' },
    columns: [time, rate('Calls'), mean, slow, failed, ...traffic, { key: 'down', title: 'Down', text: (v) => (v ? 'yes' : ''), rare: true }],
    queries: (q) => ({
      time: q.perSecond('benchfs_upstream_response_seconds_sum', 'type="request"'),
      slow: q.slow('benchfs_upstream_response_seconds_bucket', 'type="request"'),
      down: `1 - ${q.now('min', 'benchfs_upstream_server_up')}`,
      ...q.requests('upstream'),
    }),
  },
  {
    id: 'disks', title: 'Disks', about: 'Storage directories, and what their nodes do there.', labels: { instance: 'Node', dir: 'Directory' },
    columns: [
      time, rate('Calls'), mean, slow, { key: 'read', title: 'Read', text: byteRate }, { key: 'written', title: 'Written', text: byteRate },
      { key: 'full', title: 'Full', text: percent }, { key: 'damaged', title: 'Damaged', text: count, hint: 'Sectors found damaged since the node started', rare: true },
    ],
    queries: (q) => ({
      time: q.perSecond('benchfs_chunkstore_operation_seconds_sum'), rate: q.perSecond('benchfs_chunkstore_operation_seconds_count'),
      slow: q.slow('benchfs_chunkstore_operation_seconds_bucket'),
      read: q.perSecond('benchfs_chunkstore_read_bytes_total'), written: q.perSecond('benchfs_chunkstore_write_bytes_total'),
      full: `${q.now('sum', 'benchfs_chunkstore_used_bytes')} / ${q.now('sum', 'benchfs_chunkstore_capacity_bytes')}`,
      damaged: q.now('sum', 'benchfs_chunkstore_corrupt_sectors_total'),
    }),
  },
  {
    id: 'clients', title: 'Clients', about: 'For whom the nodes work: machines, or the names in their certificates.', labels: { name: 'Client' },
    columns: [time, rate('Requests'), mean, failed, ...traffic],
    queries: (q) => ({ time: q.perSecond('benchfs_filter_request_seconds_sum', 'filter="client"'), ...q.requests('filter', 'filter="client"') }),
  },
  uses('user', 'User', 'Users', 'Whose programs use the files.'),
  uses('job', 'Job', 'Jobs', 'Named by -o job=NAME of a mount, BENCHFS_JOB or SLURM_JOB_ID.'),
  uses('directory', 'Directory', 'Directories', 'Where in the tree they are, below the root.'),
  {
    id: 'methods', title: 'Methods', about: 'What clients and nodes ask for.', labels: { method: 'Method' },
    columns: [time, rate('Calls'), mean, slow, failed],
    queries: (q) => ({
      time: q.perSecond('benchfs_rpc_request_seconds_sum'), slow: q.slow('benchfs_rpc_request_seconds_bucket'),
      rate: q.perSecond('benchfs_rpc_requests_total'), failed: q.perSecond('benchfs_rpc_requests_total', 'code=~"broken|unavailable|unknown|eacces|eperm|eio"'),
    }),
  },
  {
    id: 'servers', title: 'Servers', about: 'What nodes answer: rpc is names and everything small, bulk is file data.', labels: { zone: 'Server' },
    columns: [time, rate('Requests'), mean, slow, failed, ...traffic, { key: 'open', title: 'Open', text: count, hint: 'Connections' }],
    queries: (q) => ({
      time: q.perSecond('benchfs_server_request_seconds_sum'), slow: q.slow('benchfs_server_request_seconds_bucket'),
      open: q.now('sum', 'benchfs_server_connections', 'state="active"'),
      ...q.requests('server'),
    }),
  },
  {
    id: 'caches', title: 'Caches', about: 'What nodes and clients need not fetch again. Numbers are for each second.', labels: { zone: 'Cache' }, sort: 'miss',
    columns: [
      { key: 'saved', title: 'Hits', text: percent, of: (r) => r.hit / Object.keys(cacheStatuses).reduce((sum, s) => sum + (r[s] ?? 0), 0) },
      { key: 'full', title: 'Full', text: percent },
      ...Object.entries(cacheStatuses).map(([key, hint]) => ({ key, title: key[0].toUpperCase() + key.slice(1), text: count, hint, bar: key === 'miss', rare: true })),
    ],
    queries: (q) => ({
      full: `${q.now('sum', 'benchfs_cache_size_bytes', 'type="used"')} / ${q.now('sum', 'benchfs_cache_size_bytes', 'type="max"')}`,
      ...Object.fromEntries(Object.keys(cacheStatuses).map((s) => [s, q.perSecond('benchfs_cache_hits_total', `status="${s}"`)])),
    }),
  },
];

// rowsOf turns an answer with a label "column" into rows, without those of which nothing is to be told.
function rowsOf(answer, table, labels, names) {
  const rows = new Map();
  for (const { metric, value } of answer.result) {
    const key = labels.map((l) => metric[l]).join('\n');
    if (!rows.has(key)) rows.set(key, { key, ...Object.fromEntries(labels.map((l) => [l, metric[l]])) });
    rows.get(key)[metric.column] = Number(value[1]);
  }
  for (const [key, row] of rows) if (!Object.values(row).some((v) => typeof v === 'number' && v > 0)) rows.delete(key);
  for (const row of rows.values()) {
    for (const c of table.columns) if (c.of) row[c.key] = c.of(row);
    if (row.server) row.server = names[row.server] ?? row.server;
  }
  return [...rows.values()];
}

function Zones({ table, view: chosen, names }) {
  const view = table.whole ? { ...chosen, node: '' } : chosen;
  const labels = Object.keys(table.labels);
  if (view.node === 'each' && !labels.includes('instance')) labels.unshift('instance');
  const queries = Object.entries(table.queries(scope(view, labels)));
  const query = queries.map(([column, q]) => `label_replace(${q}, "column", "${column}", "", "")`).join(' or ');
  const { value, error } = usePoll(query, instant(query), 2);
  const columns = [...labels.map((key) => ({ key, title: table.labels[key] ?? 'Node' })), ...table.columns];
  return (
    <div data-time={value?.time}>
      <Table {...table} columns={columns} rows={value && rowsOf(value, table, labels, names)} sort={table.sort ?? 'time'} error={error}
        empty="Nothing in this time. Nodes send their metrics every few seconds." />
    </div>
  );
}

// ZoneTables shows who costs the time, in those of the tables that are wanted. names has the nodes by their addresses.
export const ZoneTables = ({ ids, ...rest }) => ids.map((id) => <Zones key={id} table={tables.find((t) => t.id === id)} {...rest} />);
