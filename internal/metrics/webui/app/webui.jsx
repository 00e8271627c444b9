import { render } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import './webui.css';
import { status, usePoll } from './api.js';
import { Health } from './health.jsx';
import { Notices, Report } from './notices.jsx';
import { pages } from './pages.jsx';
import { Link, TimePicker, View, useLocation, useTiming } from './view.jsx';

function App() {
  const timing = useTiming();
  const view = useLocation(timing.jobStart);
  const { value: cluster, error } = usePoll('cluster', status('cluster'), 2);
  const [notices, report] = useState({});
  const { page: asked = '', name = '', dir = '', node } = view.params;
  const page = Object.hasOwn(pages, asked) ? asked : '';
  const { Page, title, parent = page } = pages[page];
  const alarm = error || (cluster && cluster.health.level !== 'ok');
  useEffect(() => { document.title = `${alarm ? '▲ ' : ''}${title ?? name} · BenchFS`; }); // visible on a background tab
  return (
    <View.Provider value={{ ...timing, ...view, cluster }}>
      <header>
        <h1>BenchFS</h1>
        <nav aria-label="Pages">
          {Object.entries(pages).map(([id, p]) => p.title && <Link key={id} to={{ page: id }} aria-current={id === parent ? 'page' : undefined}>{p.title}</Link>)}
        </nav>
        <TimePicker />
      </header>
      <main>
        <Health error={error} />
        <Notices notices={notices} />
        {view.time.invalid && <p class="notice">The time range in the address is invalid. Use over=SECONDS, or from=2026-01-31T08:00Z&to=2026-01-31T09:00Z.</p>}
        <Report.Provider value={report}><Page key={`${page} ${name} ${dir}`} page={page} name={name} dir={dir} node={node} /></Report.Provider>
      </main>
    </View.Provider>
  );
}

render(<App />, document.body);
