// Lists: the objects of any kind as a table, and the kinds themselves.

import { age, dot, h, quiet, section } from './dom.js';
import { health } from './health.js';
import { href, kinds } from './kinds.js';
import { pending } from './live.js';
import { usageColumns } from './usage.js';

/** More rows make the page slow, and the filter finds the others. */
const ROWS_MAX = 300;

export const isBlank = (cell) => cell == null || cell === '' || cell === '<none>';

/** The server's cell without its "(3m ago)", which would go stale. */
export const cellText = (cell) => (isBlank(cell) ? '' : String(cell).replace(/ \(\w+ ago\)$/, ''));

/** The columns besides name and age, each with its place `at`. */
export const columnsOf = ({ columns }) =>
  columns.map((column, at) => ({ ...column, at })).filter(({ name }) => !['Name', 'Age', 'Created At'].includes(name));

/** Draws the first items, and counts the rest. */
export const limited = (items, draw, most = ROWS_MAX) =>
  [draw(items.slice(0, most)), items.length > most && quiet(`And ${items.length - most} more.`)];

/** `extra` are further columns, each a name and a function of a row. */
export function table(collection, { matches = () => true, showsNamespace = false, extra = [] } = {}) {
  if (!collection.isLoaded) return pending(collection);
  const rows = collection.rows.filter(({ cells, object }) => matches(object.metadata.namespace, ...cells));
  if (!rows.length) return quiet(collection.rows.length ? 'Nothing matches the filter.' : 'There are none.');
  const columns = [
    showsNamespace && ['Namespace', ({ object }) => object.metadata.namespace],
    ...columnsOf(collection)
      .filter(({ name, priority }) => !priority || name === 'Node')
      .map(({ name, at }) => [name, ({ cells }) => cellText(cells[at])]),
    ...extra,
    ['Age', ({ object }) => age(object.metadata.creationTimestamp)],
  ].filter(Boolean);
  const line = (row) => {
    const { metadata } = row.object;
    const { tone, cause } = health(collection, row) ?? {};
    return h('tr', { 'data-key': metadata.uid },
      h('th', { scope: 'row' }, h('a.item', { href: href(collection.id, metadata), title: cause }, tone && dot(tone), metadata.name)),
      columns.map(([name, text]) => h('td', { 'data-label': name }, text(row))));
  };
  const head = h('thead', {}, h('tr', {}, h('th', {}, 'Name'), columns.map(([name]) => h('th', {}, name))));
  return limited(rows, (shown) => h('div.card.scrolls', {}, h('table', {}, head, h('tbody', {}, shown.map(line)))));
}

/** A page with a title and a filter. `draw` gets a function that tests texts against the filter. */
export function filtered(scope, title, draw) {
  const filter = h('input', { type: 'search', placeholder: 'Filter', 'aria-label': 'Filter', oninput: scope.changed });
  const matches = (...texts) => {
    const text = texts.join(' ').toLowerCase();
    return filter.value.toLowerCase().split(' ').every((word) => text.includes(word));
  };
  return [h('div.title', {}, h('h1', {}, title), filter), scope.show(h('div'), () => draw(matches))];
}

/** The objects of one kind, or of several under their headings. */
export function listPage(scope, namespace, title, ids) {
  const collections = ids.map((id) => scope.watch(id, namespace));
  const extra = ids[0] === 'pods' ? usageColumns(scope, namespace) : [];
  return filtered(scope, title, (matches) => {
    const draw = (one) => table(one, { matches, extra, showsNamespace: !namespace && kinds.get(one.id).isNamespaced });
    const shown = collections.filter(({ rows, error }) => rows.length || error);
    if (ids.length === 1 || !shown.length) return draw(collections[0]);
    return shown.map((one) => section(kinds.get(one.id).plural, draw(one)));
  });
}

export function kindsPage(scope) {
  const link = ({ id, plural }) => h('a.item', { href: `#/${id}` }, plural);
  return filtered(scope, 'All kinds', (matches) => {
    const found = [...kinds.values()].filter(({ id, shortNames }) => matches(id, ...shortNames));
    const groups = [...Map.groupBy(found, ({ group }) => group || 'core')];
    return h('div.kinds', {}, groups.map(([group, members]) => section(group, members.map(link))));
  });
}
