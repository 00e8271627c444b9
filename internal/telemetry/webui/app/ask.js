// Questions to the node that showed the page.
import { useEffect, useState } from 'preact/hooks';

async function json(path, signal) {
  const reply = await fetch(path, { signal, headers: { Accept: 'application/json' } });
  const text = await reply.text();
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    throw new Error(text.trim() || `status ${reply.status}`); // what the node says in plain words
  }
  if (!reply.ok) throw new Error(body.error || `status ${reply.status}`);
  return body;
}

// A node that hangs is not to pass for one in which nothing changes.
export const status = (what) => (signal) => json(`status/${what}`, AbortSignal.any([signal, AbortSignal.timeout(10_000)]));

export const alerts = async (signal) => (await json('api/v1/alerts', signal)).data.alerts;

async function promql(path, params, signal) {
  const { data, warnings = [] } = await json(`api/v1/${path}?${new URLSearchParams(params)}`, signal);
  return { ...data, warnings };
}

// instant answers a query as of a moment, so that the same numbers can be asked for again.
export const instant = (query) => async (signal) => {
  const time = Math.floor(Date.now() / 1000);
  return { time, ...(await promql('query', { query, time }, signal)) };
};

// range answers a query for the last seconds, with about 200 points.
export const range = (query, seconds) => async (signal) => {
  const step = stepOf(seconds);
  const end = Math.floor(Date.now() / 1000 / step) * step;
  return { start: end - seconds, end, step, ...(await promql('query_range', { query, start: end - seconds, end, step }, signal)) };
};

export const stepOf = (seconds) => Math.max(5, Math.ceil(seconds / 200 / 5) * 5);

// usePoll asks again and again while somebody looks, and keeps the last answer while there is no newer one. key names the question.
export function usePoll(key, ask, everySeconds) {
  const [state, set] = useState({});
  useEffect(() => {
    const stop = new AbortController();
    let timer;
    const run = async () => {
      timer = undefined;
      let next;
      try {
        const value = await ask(stop.signal);
        next = () => ({ key, value });
      } catch (error) {
        next = (old) => ({ key, value: old.key === key ? old.value : undefined, error: error.message });
      }
      if (stop.signal.aborted) return;
      set(next);
      timer = setTimeout(document.hidden ? () => {} : run, everySeconds * 1000);
    };
    const look = () => {
      if (document.hidden || timer === undefined) return; // or it is being asked
      clearTimeout(timer);
      run();
    };
    document.addEventListener('visibilitychange', look);
    run();
    return () => {
      stop.abort();
      clearTimeout(timer);
      document.removeEventListener('visibilitychange', look);
    };
  }, [key]);
  return state.key === key ? state : {};
}
