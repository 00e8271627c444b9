import { useState } from 'preact/hooks';

const few = 8;

const order = (a, b) => {
  if (typeof a === 'number' || typeof b === 'number') return (Number.isFinite(a) ? a : -1) - (Number.isFinite(b) ? b : -1);
  return String(a ?? '').localeCompare(String(b ?? ''), undefined, { numeric: true });
};

// Table shows rows that can be sorted by each column, at first by the column `sort`, the largest first. A column has a key, a title, and
// for numbers `text`, which writes one. `bar` has a number's share of the largest drawn behind it. A `rare` column is there when one of its
// numbers is not 0.
export function Table({ id, title, about, columns: possible, rows, sort, empty, error }) {
  const [by, setBy] = useState({ key: sort, down: true });
  const [all, setAll] = useState(false);
  const columns = possible.filter((c) => !c.rare || c.key === by.key || rows?.some((r) => r[c.key]));
  const sorted = [...(rows ?? [])].sort((a, b) => (by.down ? order(b[by.key], a[by.key]) : order(a[by.key], b[by.key])));
  const turn = (c) => setBy({ key: c.key, down: by.key === c.key ? !by.down : Boolean(c.text) });
  return (
    <section id={id} class="card" aria-labelledby={`${id}-title`}>
      <h2 id={`${id}-title`}>{title}</h2>
      <p class="about">{about}</p>
      {error && <p class="trouble" role="status">{error}</p>}
      <div class="scroll" tabIndex={0} role="region" aria-labelledby={`${id}-title`}>
        <table>
          <thead>
            <tr>
              {columns.map((c) => (
                <th key={c.key} scope="col" class={c.text && 'number'} aria-sort={by.key === c.key ? (by.down ? 'descending' : 'ascending') : undefined}>
                  <button type="button" title={c.hint} onClick={() => turn(c)}>{c.title}</button>
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {(all ? sorted : sorted.slice(0, few)).map((row) => <Row key={row.key} row={row} columns={columns} rows={sorted} />)}
            {sorted.length === 0 && <tr><td class="empty" colSpan={columns.length}>{rows ? empty : 'Asking…'}</td></tr>}
          </tbody>
        </table>
      </div>
      {sorted.length > few && <button type="button" class="more" onClick={() => setAll(!all)}>{all ? `Show the first ${few}` : `Show all ${sorted.length}`}</button>}
    </section>
  );
}

function Row({ row, columns, rows }) {
  return (
    <tr class={row.level}>
      {columns.map((c) => {
        const v = row[c.key];
        if (!c.text) return <td key={c.key}>{v}</td>;
        const most = c.bar && Math.max(...rows.map((r) => r[c.key] || 0));
        return (
          <td key={c.key} class="number">
            {most > 0 && <span class="bar" style={{ width: `${(100 * (v || 0)) / most}%` }} />}
            <data value={v ?? ''}>{c.text(v)}</data>
          </td>
        );
      })}
    </tr>
  );
}
