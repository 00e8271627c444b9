import { combine, equals, instant, intervalOf, keyOf, withLocalReads } from './api.js';
import { Connections, Events, Nodes, SlowRequests, Targets } from './cluster.jsx';
import { byteRate, bytes, count, percent, seconds } from './format.js';
import { Alerts, Capacity, Facts, Incident, NodeLink, NodeTiles, Resync, Usage, hasFault, isOnline } from './health.jsx';
import { Destinations, Sources } from './locations.jsx';
import { flagOf, useMetrics } from './notices.jsx';
import { DownSince, History } from './plot.jsx';
import { Query } from './query.jsx';
import { Link, Select, describeRange, useView } from './view.jsx';
import { Zones } from './zones.jsx';

const maxIncidents = 4; // on the overview
const failures = 'class=~"denied|broken|timeout"';

const rate = (name, match, over, by = '') => `sum by (${by}) (rate(benchfs_${name}{${match}}${over}))`;
const p99 = (name, match, over, by = '') => `histogram_quantile(0.99, ${rate(`${name}_bucket`, match, over, by ? `${by}, le` : 'le')})`;
const mean = (name, match, over) => `${rate(`${name}_sum`, match, over)} / ${rate(`${name}_count`, match, over)}`;
const diskRate = (served, local, match, over) => withLocalReads('', rate(`chunkstore_${served}`, match, over), rate(`chunkstore_local_${local}_total`, match, over));

// Plots holds the plots of a page. node is set if all are about that node.
const Plots = ({ node, children }) => (
  <DownSince.Provider value={node?.state === 'down' && Date.parse(node.outage?.since) / 1000}>
    <section id="plots" class="plots" aria-label="History">{children}</section>
  </DownSince.Provider>
);

// Throughput plots the bytes of filter or server zones.
const Throughput = ({ title, kind, match }) => (
  <History title={title} format={byteRate}
    lines={(w) => ({ read: rate(`${kind}_bytes_total`, `${match}, direction="out"`, w), write: rate(`${kind}_bytes_total`, `${match}, direction="in"`, w) })} />
);

// ServerPlots plots the requests that the matching nodes serve.
function ServerPlots({ match }) {
  const byZone = (query, name) => (w) => ({ data: query(name, `zone="bulk", ${match}`, w), metadata: query(name, `zone="rpc", ${match}`, w) });
  return (
    <>
      <History title="Requests per second (IOPS)" format={count} lines={byZone(rate, 'server_requests_total')} />
      <History title="p99 latency" format={seconds} lines={byZone(p99, 'server_request_seconds')} />
    </>
  );
}

function Overview() {
  const { cluster, time } = useView();
  const faulty = (cluster?.nodes ?? []).filter((n) => (cluster.leader ? hasFault(n) : n.state !== 'up')).sort((a, b) => !a.outage - !b.outage);
  return (
    <>
      {faulty.length > 0 && <div class="columns">{faulty.slice(0, maxIncidents).map((n) => <Incident key={n.id} node={n} />)}</div>}
      {faulty.length > maxIncidents && <p><Link to={{ page: 'nodes' }}>{faulty.length - maxIncidents} more with faults</Link></p>}
      {cluster && <Resync />}
      <div class="plots"><Alerts />{cluster && <><Capacity /><NodeTiles /></>}</div>
      <Plots>
        <Throughput title="Client throughput" kind="filter" match='filter="user"' />
        <ServerPlots match='instance!=""' />
      </Plots>
      <div class="columns">
        <Events title="Recent events" description="" collapsedRows={6} />
        <Zones id="jobs" latest title={`Busiest jobs, ${time.end ? describeRange(time) : 'now'}`} description="" collapsedRows={6} />
      </div>
    </>
  );
}

function NodeList() {
  const { cluster } = useView();
  return (
    <>
      {cluster && <div class="columns"><Nodes /><Targets nodes={cluster.nodes} /></div>}
      <Plots>
        <History title="Data served" format={byteRate} lines={(w) => rate('server_bytes_total', 'zone="bulk"', w, 'instance')} />
        <History title="p99 latency of data requests" format={seconds} lines={(w) => p99('server_request_seconds', 'zone="bulk"', w, 'instance')} />
        <History title="Used space" format={bytes} lines={() => 'sum by (instance) (benchfs_chunkstore_used_bytes)'} />
      </Plots>
      <Zones id="disks" title="Disk I/O" />
    </>
  );
}

const Heading = ({ kind, name, children }) => <div class="heading"><h2><span class="description">{kind}</span> {name}</h2>{children}</div>;

const describeUsage = ({ used_bytes: used, capacity_bytes: size }) => size > 0 && <>{bytes(used)} of {bytes(size)} ({percent(used / size)})<Usage used={used} size={size} /></>;

const DiskThroughput = ({ match }) => (
  <History title="Disk throughput" format={byteRate} lines={(w) => ({ read: diskRate('read_bytes_total', 'read_bytes', match, w), write: rate('chunkstore_write_bytes_total', match, w) })} />
);

const UsedSpace = ({ match }) => <History title="Used space" format={bytes} lines={() => ({ used: `sum(benchfs_chunkstore_used_bytes{${match}})` })} />;

const upOrDown = (v) => ({ 0: 'down', 1: 'up' })[v] ?? '';

function Node({ name }) {
  const { cluster } = useView();
  const node = cluster?.nodes.find((n) => n.id === name);
  const match = equals('instance', name);
  return (
    <>
      <Heading kind="Node" name={name}>
        {node && <Facts facts={[['State', <span class={node.state}>{node.state}</span>], ['Role', node.role], ['Address', node.addr], ['Used', node.state === 'up' && describeUsage(node)]]} />}
        {cluster && !node && <p class="description">Not a member of the cluster.</p>}
      </Heading>
      {node && hasFault(node) && <Incident node={node} />}
      <Plots node={node}>
        <Throughput title="Data served" kind="server" match={`zone="bulk", ${match}`} />
        <ServerPlots match={match} />
        <History title="Availability" format={upOrDown} whileDown={0} lines={() => ({ state: `min(up{job="benchfs", ${match}})` })} />
        <DiskThroughput match={match} />
        <UsedSpace match={match} />
      </Plots>
      <div class="columns">
        <div>{node && <Targets nodes={[node]} />}<Alerts node={name} /></div>
        <Events node={name} />
      </div>
      <SlowRequests only={['node', name]} />
      <p><Link to={{ page: 'details', node: name }}>Peers, clients, methods and caches of {name}</Link></p>
    </>
  );
}

function Disk({ name, dir }) {
  const { cluster } = useView();
  const node = cluster?.nodes.find((n) => n.id === name);
  const disk = node?.targets.find((t) => t.dir === dir);
  const match = `${equals('instance', name)}, ${equals('dir', dir)}`;
  const facts = disk ? [
    ['State', <span class={isOnline(disk) ? 'up' : 'down'}>{disk.state}</span>], ['Target', disk.id], ['Domain', disk.domain], ['Used', isOnline(disk) && describeUsage(disk)],
  ] : [];
  return (
    <>
      <Heading kind="Disk" name={dir}><Facts facts={[['Node', <NodeLink id={name} />], ...facts]} /></Heading>
      {disk && (!isOnline(disk) || disk.fault) && <Incident node={node} />}
      <Plots node={node}>
        <DiskThroughput match={match} />
        <History title="Operations per second (IOPS)" format={count} lines={(w) => `${rate('chunkstore_operation_seconds_count', match, w, 'op')} > 0 or ${combine('op', { 'local read': rate('chunkstore_local_reads_total', match, w) })} > 0`} />
        <History title="Latency" format={seconds} lines={(w) => ({ mean: `${diskRate('operation_seconds_sum', 'read_seconds', match, w)} / ${diskRate('operation_seconds_count', 'reads', match, w)}`, p99: p99('chunkstore_operation_seconds', match, w) })} />
        <UsedSpace match={match} />
        <History title="Corrupt sectors found since the node started" format={count} lines={() => ({ sectors: `sum(benchfs_chunkstore_corrupt_sectors_total{${match}})` })} />
      </Plots>
      <SlowRequests only={['node', name]} title={`Slow requests on ${name}`} />
    </>
  );
}

// Totals sums the activity of a filter zone over the time range.
function Totals({ match }) {
  const { time } = useView();

  // increase() extrapolates, and so overstates a short burst. It is needed only for a counter that has restarted.
  const total = (name, more = '') => {
    const samples = `benchfs_filter_${name}_total{${match}${more}}[${Math.max(60, time.seconds)}s]`;
    return `sum((max_over_time(${samples}) - min_over_time(${samples}) unless resets(${samples}) > 0) or increase(${samples}))`;
  };
  const query = combine('total', {
    read: total('bytes', ', direction="out"'), written: total('bytes', ', direction="in"'), requests: total('requests'), failed: total('requests', `, ${failures}`),
  });
  const state = useMetrics(`${match} ${keyOf(time)}`, instant(query, time), Math.max(5, intervalOf(time)));
  const v = Object.fromEntries(state.value?.result.map((s) => [s.metric.total, Math.round(s.value[1])]) ?? []);
  return <><Facts facts={[['Totals', describeRange(time)], ['Read', bytes(v.read)], ['Written', bytes(v.written)], ['Requests', count(v.requests)], ['Errors', count(v.failed)]]} />{flagOf(state)}</>;
}

// Account is the page of a job, user or directory. Latency is as seen by applications.
function Account({ page: filter, name }) {
  const match = `filter="${filter}", ${equals('name', name)}`;
  return (
    <>
      <Heading kind={filter[0].toUpperCase() + filter.slice(1)} name={name}><Totals match={match} /></Heading>
      <Plots>
        <Throughput title="Throughput" kind="filter" match={match} />
        <History title="Requests per second" format={count} lines={(w) => ({ all: rate('filter_requests_total', match, w), errors: rate('filter_requests_total', `${match}, ${failures}`, w) })} />
        <History title="Latency seen by applications" format={seconds} lines={(w) => ({ mean: mean('filter_request_seconds', match, w), p99: p99('filter_request_seconds', match, w) })} />
      </Plots>
      <SlowRequests only={[filter, name]} />
    </>
  );
}

const Activity = () => (
  <>
    {[['job', 'jobs'], ['user', 'users'], ['directory', 'directories']].map(([filter, id]) => (
      <div key={id} class="columns">
        <Zones id={id} />
        <History title={`Throughput by ${filter}`} format={byteRate} lines={(w) => `topk(5, ${rate('filter_bytes_total', `filter="${filter}"`, w, 'name')} > 0)`} />
      </div>
    ))}
  </>
);

const attached = (name, over) => rate(`attach_${name}_bytes_total`, '', over);

// StagingPlots plots the attached sources and the drain of a job.
const StagingPlots = () => (
  <Plots>
    <History title="Hit rate of attached data" format={percent} lines={(w) => ({ hits: `${attached('hit', w)} / (${attached('hit', w)} + ${attached('missed', w)} > 0)` })} />
    <History title="Attached data" format={bytes} lines={() => ({ fetched: 'sum(benchfs_attach_fetched_bytes_total)', cached: 'sum(benchfs_attach_cached_bytes)' })} />
    <History title="Transfers" format={byteRate} lines={(w) => ({ fetch: attached('fetched', w), drain: rate('job_drain_copied_bytes_total', '', w) })} />
    <History title="Drain round and released data" format={bytes} lines={() => ({ 'left in round': 'sum(benchfs_job_drain_backlog_bytes)', released: 'sum(benchfs_job_drain_released_bytes)' })} />
    <History title="Age of the published snapshot" format={seconds} lines={() => ({ age: 'max(benchfs_job_drain_safe_age_seconds)' })} />
  </Plots>
);

function Details({ node = '' }) {
  const { cluster, go } = useView();
  const options = [['', 'all nodes'], ['each', 'per node'], ...(cluster?.nodes ?? []).map((n) => [n.id, n.id])];
  const tables = (...ids) => ids.map((id) => <Zones key={id} id={id} node={node} />);
  return (
    <>
      <p class="description"><Select label="Show" value={node} options={options} onChange={(v) => go({ page: 'details', node: v })} /></p>
      <div class="columns">
        <div>{tables('clients', 'methods', 'servers')}<Connections /></div>
        <div>{tables('disks', 'peers', 'caches')}</div>
      </div>
    </>
  );
}

// pages maps the URL parameter "page" to a component, which receives all parameters. A page has either
// a title in the navigation bar, or a parent there.
export const pages = {
  '': { title: 'Overview', Page: Overview },
  nodes: { title: 'Nodes and disks', Page: NodeList },
  activity: { title: 'Jobs and users', Page: Activity },
  staging: { title: 'Attach and drain', Page: () => <><Sources /><Destinations /><StagingPlots /></> },
  slow: { title: 'Slow requests', Page: () => <SlowRequests collapsedRows={30} /> },
  events: { title: 'Events', Page: () => <Events collapsedRows={30} /> },
  details: { title: 'Details', Page: Details },
  query: { title: 'PromQL', Page: Query },
  node: { parent: 'nodes', Page: Node },
  disk: { parent: 'nodes', Page: Disk },
  job: { parent: 'activity', Page: Account },
  user: { parent: 'activity', Page: Account },
  directory: { parent: 'activity', Page: Account },
};
