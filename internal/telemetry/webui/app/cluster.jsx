import { alerts, status, usePoll } from './api.js';
import { bytes, timeOfDay, count, percent, seconds } from './format.js';
import { Table } from './table.jsx';

const plural = (n, one, many) => `${n} ${n === 1 ? one : many}`;

// findProblems returns the cluster's health problems as [level, message] pairs.
function findProblems({ leader, nodes, placement_groups: groups }, firing) {
  const problems = [];
  if (!leader) problems.push(['error', 'No metadata leader: metadata writes are unavailable.']);
  if (groups.lost) problems.push(['error', `${plural(groups.lost, 'placement group', 'placement groups')} unavailable: no up-to-date replica is reachable.`]);
  for (const n of nodes) {
    if (n.state !== 'up') problems.push(['error', `${n.id} is down${n.problem ? `: ${n.problem}` : ''}.`]);
    else if (n.problem) problems.push(['warn', `${n.id}: ${n.problem}.`]);
    for (const w of n.warnings ?? []) problems.push(['warn', `${n.id}: ${w}.`]);
    for (const t of n.targets) if (t.fault) problems.push(['error', `Target ${t.dir} on ${n.id} has failed: ${t.fault}.`]);
  }
  if (groups.degraded) problems.push(['warn', `${plural(groups.degraded, 'placement group is', 'placement groups are')} under-replicated.`]);
  for (const a of firing) if (a.state === 'firing') problems.push([a.labels.severity === 'critical' ? 'error' : 'warn', a.annotations.summary ?? a.labels.alertname]);
  return problems;
}

export function Health({ cluster, error }) {
  const { value: firing = [] } = usePoll('alerts', alerts, 10);
  if (!cluster) return <p class="health" role="status">{error ?? 'Loading cluster status…'}</p>;
  const problems = findProblems(cluster, firing);
  document.title = problems.length ? `(${problems.length}) BenchFS` : 'BenchFS'; // visible on a background tab
  const { nodes } = cluster;
  const sum = (key) => nodes.reduce((all, n) => all + n[key], 0);
  return (
    <div class="health" role="status">
      {error && <p class="error">This node is unreachable: {error}. The data below is stale.</p>}
      {problems.map(([level, text]) => <p key={text} class={level}>{text}</p>)}
      {!problems.length && !error && <p class="good">Cluster is healthy.</p>}
      <p class="description">
        {nodes.filter((n) => n.state === 'up').length} of {plural(nodes.length, 'node', 'nodes')} up{cluster.leader && `, leader ${cluster.leader}`} · {bytes(sum('used_bytes'))} of {bytes(sum('capacity_bytes'))} used
        · cluster {cluster.cluster_id}{cluster.durability && `, ${cluster.durability}`}{cluster.replication && ` · ${cluster.replication.summary}`}
      </p>
    </div>
  );
}

// Nodes lists the nodes and their targets. Selecting a node filters the view.
export function Nodes({ cluster, view, onSelect }) {
  return (
    <section id="nodes" class="card" aria-labelledby="nodes-title">
      <h2 id="nodes-title">Nodes</h2>
      <ul class="nodes">
        {cluster.nodes.map((n) => (
          <li key={n.id} class={n.state === 'up' && !n.problem ? 'node' : 'node unhealthy'}>
            <button type="button" aria-pressed={view.node === n.id} title="Filter by this node" onClick={() => onSelect(view.node === n.id ? '' : n.id)}>
              <strong>{n.id}</strong> <span class={n.state}>{n.state}</span>{n.role === 'leader' && <span class="role">leader</span>}
            </button>
            {n.targets.map((t) => <Target key={t.id} {...t} />)}
          </li>
        ))}
      </ul>
      <Repair groups={cluster.placement_groups} progress={cluster.resync} />
    </section>
  );
}

const Target = ({ dir, state, used_bytes: used, capacity_bytes: size }) => (
  <div class="disk">
    <meter min={0} max={size || 1} low={size * 0.85} high={size * 0.95} optimum={0} value={used} aria-label={`${dir}: ${percent(used / (size || 1))} full`} />
    <span class="dir" title={dir}>{dir}</span>
    <span class="size">{state !== 'up' && <em class="warn">{state} </em>}{bytes(used)} of {bytes(size)}</span>
  </div>
);

// Repair shows the progress of re-replication and rebalancing.
function Repair({ groups, progress }) {
  if (!groups.moving && !progress.total_bytes) return <p id="repair" class="description">No repair or rebalance in progress.</p>;
  return (
    <div id="repair">
      <p>
        {plural(groups.moving, 'placement group is', 'placement groups are')} misplaced; {groups.resyncing} resyncing.
        {progress.total_bytes > 0 && ` ${bytes(progress.done_bytes)} of ${bytes(progress.total_bytes)} done, about ${seconds(progress.remaining_secs)} left.`}
      </p>
      {progress.total_bytes > 0 && <progress aria-label="Resync progress" max={progress.total_bytes} value={progress.done_bytes} />}
    </div>
  );
}

export function Connections() {
  const { value, error } = usePoll('connections', status('connections'), 5);
  const rows = value?.open.map((c) => ({ ...c, key: c.id, all: c.in_bytes + c.out_bytes }));
  const columns = [
    { key: 'route', title: 'Server' }, { key: 'peer', title: 'Peer' }, { key: 'certificate', title: 'Certificate' },
    { key: 'duration_secs', title: 'Age', format: seconds }, { key: 'in_bytes', title: 'In', format: bytes }, { key: 'out_bytes', title: 'Out', format: bytes },
    { key: 'all', title: 'Total', format: bytes, bar: true },
  ];
  const s = value?.statistics;
  return (
    <Table id="connections" title="Connections" columns={columns} rows={rows} sort="all" error={error} empty="None."
      description={`Inbound connections of this node${s ? `: ${s.active} open, ${count(s.accepted)} accepted and ${s.refused} refused in total` : ''}.`} />
  );
}

// SlowRequests shows the latency breakdown of individual requests, which averages hide.
export function SlowRequests() {
  const { value, error } = usePoll('slow', status('slow/all'), 5);
  const rows = value?.requests.map((r, i) => ({ ...r, key: `${r.time} ${i}`, time: Date.parse(r.time) }));
  const durationColumn = (key, title, hint, options) => ({ key: `${key}_ms`, title, hint, format: (ms) => (ms ? seconds(ms / 1000) : ''), ...options });
  const columns = [
    { key: 'time', title: 'Time', format: timeOfDay }, { key: 'node', title: 'Node' }, { key: 'method', title: 'Method' }, durationColumn('total', 'Latency', 'From the first attempt to the response', { bar: true }),
    durationColumn('queue', 'Queue', 'Time waiting for a worker'), durationColumn('disk', 'Disk', 'Time in disk I/O'), durationColumn('network', 'Network', 'Time waiting for other nodes, summed over parallel requests'),
    durationColumn('metadata', 'Raft', 'Time to commit and apply metadata changes'),
    durationColumn('retries', 'Retries', 'Time the client spent on earlier attempts'),
    { key: 'peer', title: 'Peer' },
  ];
  return (
    <Table id="slow" title="Slow requests" columns={columns} rows={rows} sort="total_ms" error={error} empty="None."
      description={`Recent slow requests on all nodes, with their latency breakdown.${value?.missing.length ? ` No response from ${value.missing.join(', ')}.` : ''}`} />
  );
}

export function Events() {
  const { value, error } = usePoll('events', status('events'), 3);
  const { value: conns } = usePoll('refused', status('connections'), 15);
  const refused = conns?.events.filter((e) => e.type === 'refused') ?? [];
  const rows = value && [
    ...value.map((e) => ({ ...e, key: e.seq, time: Date.parse(e.time) })),
    ...refused.map((e) => ({ key: `c${e.seq}`, time: Date.parse(e.time), level: 'warn', text: `${e.peer} was refused by ${e.route}: ${e.reason}` })),
  ];
  return (
    <Table id="events" title="Events" description="Cluster events observed by this node since it started." sort="time" rows={rows} error={error} empty="None yet."
      columns={[{ key: 'time', title: 'Time', format: timeOfDay }, { key: 'text', title: 'Event' }]} />
  );
}
