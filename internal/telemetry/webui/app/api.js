// HTTP API of the node that served the web UI.
import { useEffect, useState } from 'preact/hooks';

async function fetchJSON(path, signal) {
  const response = await fetch(path, { signal, headers: { Accept: 'application/json' } });
  const text = await response.text();
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    throw new Error(text.trim() || `status ${response.status}`); // plain-text error
  }
  if (!response.ok) throw new Error(body.error || `status ${response.status}`);
  return body;
}

// The timeout keeps a hung node from looking like an idle one.
export const status = (endpoint) => (signal) => fetchJSON(`status/${endpoint}`, AbortSignal.any([signal, AbortSignal.timeout(10_000)]));

export const alerts = async (signal) => (await fetchJSON('api/v1/alerts', signal)).data.alerts;

async function promql(path, params, signal) {
  const { data, warnings = [] } = await fetchJSON(`api/v1/${path}?${new URLSearchParams(params)}`, signal);
  return { ...data, warnings };
}

// instant runs an instant query at an explicit timestamp, so that the result is reproducible.
export const instant = (query) => async (signal) => {
  const time = Math.floor(Date.now() / 1000);
  return { time, ...(await promql('query', { query, time }, signal)) };
};

// range runs a range query over the last `seconds`, with about 200 points.
export const range = (query, seconds) => async (signal) => {
  const step = stepOf(seconds);
  const end = Math.floor(Date.now() / 1000 / step) * step;
  return { start: end - seconds, end, step, ...(await promql('query_range', { query, start: end - seconds, end, step }, signal)) };
};

export const stepOf = (seconds) => Math.max(5, Math.ceil(seconds / 200 / 5) * 5);

// usePoll calls load periodically while the tab is visible. After an error it keeps the last value.
// Changing key restarts polling.
export function usePoll(key, load, intervalSeconds) {
  const [state, set] = useState({});
  useEffect(() => {
    const controller = new AbortController();
    let timer;
    const run = async () => {
      timer = undefined;
      let next;
      try {
        const value = await load(controller.signal);
        next = () => ({ key, value });
      } catch (error) {
        next = (old) => ({ key, value: old.key === key ? old.value : undefined, error: error.message });
      }
      if (controller.signal.aborted) return;
      set(next);
      timer = setTimeout(document.hidden ? () => {} : run, intervalSeconds * 1000);
    };
    const onVisibilityChange = () => {
      if (document.hidden || timer === undefined) return; // hidden, or a request is in flight
      clearTimeout(timer);
      run();
    };
    document.addEventListener('visibilitychange', onVisibilityChange);
    run();
    return () => {
      controller.abort();
      clearTimeout(timer);
      document.removeEventListener('visibilitychange', onVisibilityChange);
    };
  }, [key]);
  return state.key === key ? state : {};
}
