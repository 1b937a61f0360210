// Who is connected to the members and replicas, and who watches what.

import { call } from './api.js';
import { empty, h, searchForm, table } from './dom.js';
import { address, count, counted, dateTime, duration, name, prefixEnd, visible } from './text.js';

/** A certificate is marked if it expires within so many seconds. */
const CERTIFICATE_NOTICE = 30 * 86400;

/** The most watches that are shown for one connection. */
const SHOWN_WATCHES = 5;

/** @type {import('./messages').Screen} */
export const clients = {
  title: () => 'Clients',
  every: () => 5,
  command: ({ at }) => ({ words: ['cairn', 'clients'], operands: at ? [at] : [] }),
  show: async ({ at }, signal) => {
    /** @type {import('./messages').Clients} */
    const all = await call('inspect/clients', { prefix: btoa(at), whole_cluster: true }, signal);
    const { connections = [], connection_count = '0', watch_count = '0' } = all;
    const watches = `${count(watch_count)} ${watch_count === '1' ? 'watch' : 'watches'}`;
    const cut = connections.length < Number(connection_count) ? ` Only ${connections.length} are listed.` : '';
    return [
      h('h1', {}, 'Clients'),
      searchForm([['Watching key or prefix', at]], ([prefix]) => address('clients', prefix)),
      notIncluded(all.missing),
      connections.length ? listed(connections) : empty('No watchers', 'No client watches a key with this prefix.'),
      h('p', { class: 'faint' }, `${counted(connection_count, 'connection')} with ${watches}.${cut}`),
    ];
  },
};

/** A warning that names the members and replicas without a report. @param {string[]} [missing] */
export const notIncluded = (missing = []) =>
  missing.length > 0 &&
  h('div', { class: 'warning' }, ...missing.map((one) => h('div', {}, `Not included: ${visible(one)}.`)));

/** The address of a client, above its user and its user agent. @param {import('./messages').Requester} [client] */
export const requester = ({ address = 'unix', user = '', user_agent = '' } = {}) =>
  h(
    'span',
    {},
    h('span', { class: 'word' }, address),
    h('div', { class: 'faint' }, visible([user, user_agent].filter(Boolean).join(', '))),
  );

/** A key, a prefix with a star, or the two ends of a range. @param {{ key?: string, range_end?: string }} keys */
export function range({ key = '', range_end = '' }) {
  const first = atob(key);
  const end = atob(range_end);
  if (!end) return h('a', { class: 'key', href: address('key', first) }, name(first));
  const prefix = first === '\0' ? '' : first;
  if (end === (prefix ? prefixEnd(prefix) : '\0'))
    return h('a', { class: 'key', href: address('keys', prefix) }, `${name(prefix)}*`);
  return h('span', { class: 'key' }, end === '\0' ? `from ${name(first)}` : `${name(first)} to ${name(end)}`);
}

/** @param {import('./messages').ClientConnection} connection */
function state({ unread = 0, watches = [], certificate_expiry }) {
  const { behind, behind_seconds = 0 } = watches[0] ?? {};
  const expires = certificate_expiry && Number(certificate_expiry) < Date.now() / 1000 + CERTIFICATE_NOTICE;
  return h(
    'span',
    {},
    unread > 0 && h('div', { class: 'bad' }, `Not reading for ${duration(unread)}`),
    behind &&
      h('div', {}, `${counted(behind, 'revision')} behind`, behind_seconds > 0 && ` (${duration(behind_seconds)})`),
    expires && h('div', { class: 'bad' }, `Certificate expires ${dateTime(certificate_expiry)}`),
  );
}

/** @param {import('./messages').ClientConnection} connection */
function watched({ watches = [], watch_count = '0' }) {
  const shown = watches.slice(0, SHOWN_WATCHES).map((watch) => h('div', {}, range(watch)));
  const more = Number(watch_count) - shown.length;
  return h('span', {}, ...shown, more > 0 && h('div', { class: 'faint' }, `and ${count(more)} more`));
}

/** @param {import('./messages').ClientConnection[]} connections */
const listed = (connections) =>
  table(
    'Connections',
    [
      ['Client'],
      ['At', 'word wide'],
      ['Watches', 'name'],
      ['State'],
      ['Requests', 'number wide'],
      ['Age', 'number wide'],
    ],
    connections.map((connection) => [
      requester(connection.client),
      visible(connection.process),
      watched(connection),
      state(connection),
      count(connection.requests),
      duration(connection.age ?? 0),
    ]),
  );
