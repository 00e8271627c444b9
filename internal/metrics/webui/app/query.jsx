import { useEffect, useState } from 'preact/hooks';
import { instant, intervalOf, keyOf, range, usePoll } from './api.js';
import { count } from './format.js';
import { Plot } from './plot.jsx';
import { Table } from './table.jsx';
import { useView } from './view.jsx';

// toRows converts an instant query result to table rows and their label names.
function toRows({ resultType, result }) {
  if (resultType === 'scalar' || resultType === 'string') return { labels: [], rows: [{ key: 0, value: Number(result[1]) }] };
  const labels = [...new Set(result.flatMap((s) => Object.keys(s.metric)))].sort();
  return { labels, rows: result.map((s) => ({ ...s.metric, key: JSON.stringify(s.metric), value: Number((s.value ?? s.values?.at(-1) ?? [])[1]) })) };
}

const examples = [
  ['requests by method', 'sum by (method) (rate(benchfs_rpc_requests_total[1m]))'],
  ['bytes by directory', 'topk(10, sum by (name, direction) (rate(benchfs_filter_bytes_total{filter="directory"}[5m])))'],
  ['slowest disks', 'histogram_quantile(0.99, sum by (instance, dir, le) (rate(benchfs_chunkstore_operation_seconds_bucket[5m])))'],
  ['fullest disks', 'sort_desc(benchfs_chunkstore_used_bytes / benchfs_chunkstore_capacity_bytes)'],
];

// Query is the PromQL console.
export function Query() {
  const { params: { query = '' }, time, go } = useView();
  const setQuery = (next) => go({ page: 'query', query: next });
  const [text, setText] = useState(query);
  useEffect(() => setText(query), [query]);
  const submit = (e) => {
    e.preventDefault();
    setQuery(text.trim());
  };
  return (
    <section id="query" class="card" aria-labelledby="query-title">
      <h2 id="query-title">PromQL</h2>
      <form onSubmit={submit}>
        <input aria-label="Query" type="text" spellcheck={false} autocomplete="off" autocapitalize="off" value={text} onInput={(e) => setText(e.currentTarget.value)}
          placeholder={examples[0][1]} />
        <button type="submit">Run</button>
      </form>
      <p class="examples">Examples: {examples.map(([name, example]) => <button key={name} type="button" onClick={() => setQuery(example)}>{name}</button>)}</p>
      {query && <QueryResult key={query} query={query} time={time} />}
    </section>
  );
}

function QueryResult({ query, time }) {
  const now = usePoll(`${time.end}`, instant(query, time), Math.max(5, intervalOf(time)));
  const history = usePoll(keyOf(time), range(query, time), Math.max(10, intervalOf(time)));
  const warnings = new Set([now, history].flatMap((r) => r.value?.warnings ?? []));
  if (now.error && !now.value) return <p class="problem" role="alert">{now.error}</p>;
  const { labels, rows } = now.value ? toRows(now.value) : { labels: [] };
  const columns = [...labels.map((key) => ({ key, title: key === '__name__' ? 'name' : key })), { key: 'value', title: 'Value', format: count, bar: true }];
  return (
    <>
      {[...warnings].map((w) => <p key={w} class="notice">{w}</p>)}
      <Plot title={query} response={history.value} error={history.error} format={count} />
      <Table id="result" title={time.end ? 'Values at the end of the range' : 'Current values'} error={now.error} columns={columns} rows={rows} sort="value" empty="No series match." />
    </>
  );
}
