import { useState } from 'preact/hooks';
import { instant, range, usePoll } from './ask.js';
import { count } from './format.js';
import { Plot } from './plot.jsx';
import { Table } from './table.jsx';

// rowsOf returns the answer to an instant query as rows, and the labels that are its columns.
function rowsOf({ resultType, result }) {
  if (resultType === 'scalar' || resultType === 'string') return { labels: [], rows: [{ key: 0, value: Number(result[1]) }] };
  const labels = [...new Set(result.flatMap((s) => Object.keys(s.metric)))].sort();
  return { labels, rows: result.map((s) => ({ ...s.metric, key: JSON.stringify(s.metric), value: Number((s.value ?? s.values?.at(-1) ?? [])[1]) })) };
}

const examples = [
  ['calls by method', 'sum by (method) (rate(benchfs_rpc_requests_total[1m]))'],
  ['bytes by directory', 'topk(10, sum by (name, direction) (rate(benchfs_filter_bytes_total{filter="directory"}[5m])))'],
  ['slowest disks', 'histogram_quantile(0.99, sum by (instance, dir, le) (rate(benchfs_chunkstore_operation_seconds_bucket[5m])))'],
  ['fullest disks', 'sort_desc(benchfs_chunkstore_used_bytes / benchfs_chunkstore_capacity_bytes)'],
];

// Query asks whatever the user types, in PromQL.
export function Query({ query, setQuery, seconds }) {
  const [text, setText] = useState(query);
  const ask = (e) => {
    e.preventDefault();
    setQuery(text.trim());
  };
  const show = (example) => {
    setText(example);
    setQuery(example);
  };
  return (
    <section id="query" class="card" aria-labelledby="query-title">
      <h2 id="query-title">PromQL</h2>
      <form onSubmit={ask}>
        <input aria-label="Query" type="text" spellcheck={false} autocomplete="off" autocapitalize="off" value={text} onInput={(e) => setText(e.currentTarget.value)}
          placeholder={examples[0][1]} />
        <button type="submit">Ask</button>
      </form>
      <p class="examples">For example: {examples.map(([name, example]) => <button key={name} type="button" onClick={() => show(example)}>{name}</button>)}</p>
      {query && <Answer key={query} query={query} seconds={seconds} />}
    </section>
  );
}

function Answer({ query, seconds }) {
  const now = usePoll(query, instant(query), 5);
  const before = usePoll(`${query}\n${seconds}`, range(query, seconds), 10);
  if (now.error && !now.value) return <p class="trouble" role="alert">{now.error}</p>;
  const { labels, rows } = now.value ? rowsOf(now.value) : { labels: [] };
  const columns = [...labels.map((key) => ({ key, title: key === '__name__' ? 'name' : key })), { key: 'value', title: 'Value', text: count, bar: true }];
  return (
    <>
      {now.value?.warnings.map((w) => <p key={w} class="trouble">{w}</p>)}
      <Plot title={query} answer={before.value} error={before.error} text={count} />
      <Table id="answer" title="Now" columns={columns} rows={rows} sort="value" empty="No series match." />
    </>
  );
}
