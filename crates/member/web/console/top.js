// The busiest prefixes, keys, clients, users and methods of the whole cluster.

import { call } from './api.js';
import { empty, h, searchForm, table } from './dom.js';
import { address, brief, count, counted, name, often, size, visible } from './text.js';

const BY = { prefix: 'Prefix', key: 'Key', client: 'Client', user: 'User', method: 'Method' };

/** @param {import('./messages').Place} place */
const by = ({ set }) =>
  Object.hasOwn(BY, set.get('by') ?? '') ? /** @type {keyof typeof BY} */ (set.get('by')) : 'prefix';

/** @type {import('./messages').Screen} */
export const top = {
  title: () => 'Top',
  every: () => 2,
  command: (place) => ({ words: ['cairn', 'top', '--by', by(place)], operands: place.at ? [place.at] : [] }),
  show: async (place, signal) => {
    const chosen = by(place);
    const request = { by: chosen.toUpperCase(), prefix: btoa(place.at), limit: 100, whole_cluster: true };
    /** @type {import('./messages').Top} */
    const top = await call('inspect/top', request, signal);
    const { rows = [], members = 1, missing = [] } = top;
    const tabs = Object.entries(BY).map(([name, title]) =>
      h('a', { href: address('top', place.at, { by: name }), 'aria-current': name === chosen && 'true' }, title),
    );
    return [
      h('h1', {}, 'Top'),
      searchForm([['Only keys with prefix', place.at]], ([prefix]) => address('top', prefix, { by: chosen })),
      h('div', { class: 'choice' }, 'By', ...tabs),
      missing.length > 0 &&
        h(
          'div',
          { class: 'warning' },
          ...missing.map((member) => h('div', {}, `These figures do not include member ${member}.`)),
        ),
      rows.length
        ? busiest(BY[chosen], top)
        : empty('No requests', `No keys were read or written on ${counted(members, 'member')} in the last seconds.`),
    ];
  },
};

/**
 * @param {string} title
 * @param {import('./messages').Top} top
 */
function busiest(title, { rows = [], total, seconds = 0, members }) {
  const rate = (/** @type {string | undefined} */ calls) =>
    Number(calls) ? often(Number(calls) / (seconds || 1)) : '';
  const cells = (/** @type {import('./messages').TopRow} */ row) => [
    rate(row.reads),
    rate(row.writes),
    rate(row.lists),
    rate(row.watches),
    size(Number(row.bytes ?? 0) / (seconds || 1)),
    rate(row.failures),
    row.timed ? brief(Number(row.microseconds ?? 0) / Number(row.timed) / 1e6) : '',
    row.timed ? brief(Number(row.slowest_microseconds ?? 0) / 1e6) : '',
  ];
  const label = (/** @type {import('./messages').TopRow} */ { key, name: text = '', lists }) =>
    key
      ? h('a', { class: 'key', href: address(lists ? 'keys' : 'key', atob(key)) }, name(atob(key)))
      : h('span', { class: 'key' }, visible(text) || '(none)');
  const shown = rows.map((row) => [label(row), ...cells(row)]);
  const sum = total ? [[h('b', {}, 'All'), ...cells(total)]] : [];
  const missed = rate(total?.error);
  return h(
    'section',
    {},
    table(
      'Top',
      [
        [title, 'name'],
        ['Reads', 'number'],
        ['Writes', 'number'],
        ['Lists', 'number'],
        ['Events', 'number wide'],
        ['Bytes', 'number wide'],
        ['Errors', 'number wide'],
        ['Mean', 'number wide'],
        ['Max', 'number wide'],
      ],
      [...sum, ...shown],
    ),
    h(
      'p',
      { class: 'faint' },
      `Per second on ${counted(members, 'member')}${members === 1 ? '' : ' or replicas'}, averaged over ${count(seconds)} s.${missed && ` A row may be too low by up to ${missed}.`}`,
    ),
  );
}
