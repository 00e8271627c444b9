import { alerts, status, usePoll } from './ask.js';
import { bytes, clock, count, percent, seconds } from './format.js';
import { Table } from './table.jsx';

const some = (n, one, many) => `${n} ${n === 1 ? one : many}`;

// troubles returns what is wrong with the cluster, the worst first.
function troubles({ leader, nodes, placement_groups: groups }, firing) {
  const found = [];
  if (!leader) found.push(['error', 'Nobody leads the metadata: names cannot be changed.']);
  if (groups.lost) found.push(['error', `${some(groups.lost, 'placement group', 'placement groups')} cannot be read: nobody who has all of the data answers.`]);
  for (const n of nodes) {
    if (n.state !== 'up') found.push(['error', `${n.id} is down${n.trouble ? `: ${n.trouble}` : ''}.`]);
    else if (n.trouble) found.push(['warn', `${n.id}: ${n.trouble}.`]);
    for (const t of n.targets) if (t.fault) found.push(['error', `${n.id} cannot use ${t.dir}: ${t.fault}.`]);
  }
  if (groups.short) found.push(['warn', `${some(groups.short, 'placement group has', 'placement groups have')} too few copies.`]);
  for (const a of firing) if (a.state === 'firing') found.push([a.labels.severity === 'critical' ? 'error' : 'warn', a.annotations.summary ?? a.labels.alertname]);
  return found;
}

export function Health({ cluster, error }) {
  const { value: firing = [] } = usePoll('alerts', alerts, 10);
  if (!cluster) return <p class="health" role="status">{error ?? 'Asking the cluster…'}</p>;
  const found = troubles(cluster, firing);
  document.title = found.length ? `(${found.length}) BenchFS` : 'BenchFS'; // which a tab in the background shows
  const { nodes } = cluster;
  const sum = (key) => nodes.reduce((all, n) => all + n[key], 0);
  return (
    <div class="health" role="status">
      {error && <p class="error">This node does not answer: {error}. What is below is old.</p>}
      {found.map(([level, text]) => <p key={text} class={level}>{text}</p>)}
      {!found.length && !error && <p class="good">All is well.</p>}
      <p class="about">
        {nodes.filter((n) => n.state === 'up').length} of {some(nodes.length, 'node', 'nodes')} up{cluster.leader && `, ${cluster.leader} leads`} · {bytes(sum('used_bytes'))} of {bytes(sum('capacity_bytes'))} used
        · cluster {cluster.cluster_id}{cluster.durability && `, ${cluster.durability}`}
      </p>
    </div>
  );
}

// Nodes is the map of the cluster. A node can be chosen, to see its numbers alone.
export function Nodes({ cluster, view, choose }) {
  return (
    <section id="nodes" class="card" aria-labelledby="nodes-title">
      <h2 id="nodes-title">Nodes</h2>
      <ul class="nodes">
        {cluster.nodes.map((n) => (
          <li key={n.id} class={n.state === 'up' && !n.trouble ? 'node' : 'node troubled'}>
            <button type="button" aria-pressed={view.node === n.id} title="See the numbers of this node alone" onClick={() => choose(view.node === n.id ? '' : n.id)}>
              <strong>{n.id}</strong> <span class={n.state}>{n.state}</span>{n.role === 'leader' && <span class="role">leads</span>}
            </button>
            {n.targets.map((t) => <Disk key={t.id} {...t} />)}
          </li>
        ))}
      </ul>
      <Repair groups={cluster.placement_groups} copies={cluster.copying} />
    </section>
  );
}

const Disk = ({ dir, state, used_bytes: used, capacity_bytes: size }) => (
  <div class="disk">
    <meter min={0} max={size || 1} low={size * 0.85} high={size * 0.95} optimum={0} value={used} aria-label={`${dir}: ${percent(used / (size || 1))} full`} />
    <span class="dir" title={dir}>{dir}</span>
    <span class="size">{state !== 'up' && <em class="warn">{state} </em>}{bytes(used)} of {bytes(size)}</span>
  </div>
);

// Repair tells how far the cluster is with copying and moving data.
function Repair({ groups, copies }) {
  if (!groups.moving && !copies.total_bytes) return <p id="repair" class="about">All data is where it belongs.</p>;
  return (
    <div id="repair">
      <p>
        {some(groups.moving, 'placement group is', 'placement groups are')} not yet where they are to be; {groups.copying} are being copied now.
        {copies.total_bytes > 0 && ` ${bytes(copies.done_bytes)} of ${bytes(copies.total_bytes)} done, about ${seconds(copies.left_secs)} left.`}
      </p>
      {copies.total_bytes > 0 && <progress aria-label="Copied" max={copies.total_bytes} value={copies.done_bytes} />}
    </div>
  );
}

export function Connections() {
  const { value, error } = usePoll('connections', status('connections'), 5);
  const rows = value?.open.map((c) => ({ ...c, key: c.id, all: c.in_bytes + c.out_bytes }));
  const columns = [
    { key: 'route', title: 'Server' }, { key: 'peer', title: 'From' }, { key: 'certificate', title: 'Certificate' },
    { key: 'duration_secs', title: 'Open for', text: seconds }, { key: 'in_bytes', title: 'In', text: bytes }, { key: 'out_bytes', title: 'Out', text: bytes },
    { key: 'all', title: 'Data', text: bytes, bar: true },
  ];
  const s = value?.statistics;
  return (
    <Table id="connections" title="Connections" columns={columns} rows={rows} sort="all" error={error} empty="None."
      about={`To the node that shows this page${s ? `: ${s.active} open, ${count(s.accepted)} accepted and ${s.refused} refused so far` : ''}.`} />
  );
}

// The slow requests of all nodes say what they waited for, which no average does.
export function Slow() {
  const { value, error } = usePoll('slow', status('slow/all'), 5);
  const rows = value?.requests.map((r, i) => ({ ...r, key: `${r.time} ${i}`, time: Date.parse(r.time) }));
  const took = (key, title, hint, more) => ({ key: `${key}_ms`, title, hint, text: (ms) => (ms ? seconds(ms / 1000) : ''), ...more });
  const columns = [
    { key: 'time', title: 'Time', text: clock }, { key: 'node', title: 'Node' }, { key: 'method', title: 'Method' }, took('total', 'Took', 'From the first attempt to the answer', { bar: true }),
    took('queue', 'Queue', 'Waited for a free worker'), took('disk', 'Disk', 'Waited for the disk'), took('network', 'Nodes', 'Waited for other nodes, all of them together'),
    took('metadata', 'Agreement', 'Waited until a change of the metadata was agreed on'),
    took('retries', 'Retries', 'Spent by the client with attempts before this one'),
    { key: 'peer', title: 'From' },
  ];
  return (
    <Table id="slow" title="Slow requests" columns={columns} rows={rows} sort="total_ms" error={error} empty="None."
      about={`The last ones of each node, and what they waited for.${value?.missing.length ? ` No answer from ${value.missing.join(', ')}.` : ''}`} />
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
    <Table id="events" title="Events" about="What happened to the cluster since this node started, as it saw it." sort="time" rows={rows} error={error} empty="None yet."
      columns={[{ key: 'time', title: 'Time', text: clock }, { key: 'text', title: 'Event' }]} />
  );
}
