import { render } from 'preact';
import { useState } from 'preact/hooks';
import './webui.css';
import { range, status, stepOf, usePoll } from './api.js';
import { Connections, Events, Health, Nodes, SlowRequests } from './cluster.jsx';
import { byteRate, count, seconds } from './format.js';
import { Plot } from './plot.jsx';
import { Query } from './query.jsx';
import { ZoneTables } from './zones.jsx';

const spans = [[60, 'minute'], [900, '15 minutes'], [3600, 'hour'], [6 * 3600, '6 hours'], [86400, 'day'], [7 * 86400, 'week']];
const sections = [
  ['nodes', 'Nodes'], ['directories', 'Directories'], ['jobs', 'Jobs'], ['users', 'Users'], ['clients', 'Clients'], ['methods', 'Methods'], ['slow', 'Slow'],
  ['events', 'Events'], ['disks', 'Disks'], ['peers', 'Peers'], ['servers', 'Servers'], ['caches', 'Caches'], ['connections', 'Connections'], ['query', 'PromQL'],
];

// useView keeps the view settings in the URL, so that links can be shared.
function useView() {
  const read = () => {
    const p = new URLSearchParams(location.search);
    const over = Number(p.get('over'));
    return { over: spans.some(([s]) => s === over) ? over : 60, node: p.get('node') ?? '', query: p.get('query') ?? '' };
  };
  const [view, set] = useState(read);
  const change = (patch) => {
    const next = { ...view, ...patch };
    const p = new URLSearchParams(Object.entries(next).filter(([, v]) => v));
    history.replaceState(null, '', `?${p}${location.hash}`);
    set(next);
  };
  return [view, change];
}

function Series({ query, span, ...plot }) {
  const { value, error } = usePoll(`${query}\n${span}`, range(query, span), 10);
  return <Plot {...plot} response={value} error={error} />;
}

function Plots({ view }) {
  const span = Math.max(view.over, 900);
  const over = `[${Math.max(60, 4 * stepOf(span))}s]`;
  const match = view.node && view.node !== 'each' ? `, instance=${JSON.stringify(view.node)}` : '';
  const by = view.node === 'each' ? 'instance, ' : '';
  const bytesMetric = view.node ? 'server_bytes_total{zone="bulk"' : 'filter_bytes_total{filter="user"'; // clients report usage only to the leader
  const zone = { names: { rpc: 'metadata', bulk: 'data' }, span };
  return (
    <section id="plots" class="plots" aria-label="Throughput and latency">
      <Series title={view.node ? 'Node throughput' : 'Client throughput'} format={byteRate} span={span} names={{ out: 'read', in: 'write' }}
        query={`sum by (${by}direction) (rate(benchfs_${bytesMetric}${match}}${over}))`} />
      <Series title="Requests per second" format={count} {...zone} query={`sum by (${by}zone) (rate(benchfs_server_requests_total{zone=~"rpc|bulk"${match}}${over}))`} />
      <Series title="p99 latency" format={seconds} {...zone}
        query={`histogram_quantile(0.99, sum by (${by}zone, le) (rate(benchfs_server_request_seconds_bucket{zone=~"rpc|bulk"${match}}${over})))`} />
    </section>
  );
}

function Select({ label, value, options, onChange }) {
  return (
    <label>
      {label}{' '}
      <select value={value} onChange={(e) => onChange(e.currentTarget.value)}>
        {options.map(([v, text]) => <option key={v} value={v}>{text}</option>)}
      </select>
    </label>
  );
}

function App() {
  const [view, change] = useView();
  const { value: cluster, error } = usePoll('cluster', status('cluster'), 2);
  const nodes = cluster?.nodes ?? [];
  const names = Object.fromEntries(nodes.flatMap((n) => [[n.addr, n.id], [n.http_addr, n.id]]));
  return (
    <>
      <header>
        <h1>BenchFS</h1>
        <nav aria-label="Sections">{sections.map(([id, title]) => <a key={id} href={`#${id}`}>{title}</a>)}</nav>
        <div class="filters">
          <Select label="Node" value={view.node} onChange={(node) => change({ node })}
            options={[['', 'all nodes'], ['each', 'per node'], ...nodes.map((n) => [n.id, n.id])]} />
          <Select label="Last" value={view.over} options={spans} onChange={(over) => change({ over: Number(over) })} />
        </div>
      </header>
      <main>
        <Health cluster={cluster} error={error} />
        <Plots view={view} />
        <div class="columns">
          <div>
            {cluster && <Nodes cluster={cluster} view={view} onSelect={(node) => change({ node })} />}
            <ZoneTables ids={['directories', 'jobs', 'users', 'clients', 'methods']} view={view} names={names} />
            <SlowRequests />
          </div>
          <div>
            <Events />
            <ZoneTables ids={['disks', 'peers', 'servers', 'caches']} view={view} names={names} />
            <Connections />
          </div>
        </div>
        <Query query={view.query} setQuery={(query) => change({ query })} seconds={Math.max(view.over, 900)} />
      </main>
    </>
  );
}

render(<App />, document.body);
