// The key space as folders, by name or by size, and the search in it. The member sorts and searches.

import { call, Refusal, userName } from './api.js';
import { bar, crumbs, empty, h, searchForm, table } from './dom.js';
import { quotas } from './tenants.js';
import { address, count, counted, name, prefixEnd, size } from './text.js';

/** @typedef {import('./messages').Place} Place */
/** @typedef {import('./messages').Usage} Usage */
/** @typedef {import('./messages').UsageResponse} UsageResponse */

const ROWS = 100;

/** The most requests for one search or ranking. Each examines up to two million keys. */
const REQUESTS = 10;

const ORDERS = { '': 'By name', size: 'Largest first', keys: 'Largest single keys' };

/** @param {Place} place */
const orderOf = ({ set }) => ['size', 'keys'].find((order) => order === set.get('by')) ?? '';

/** @type {import('./messages').Screen} */
export const keys = {
  title: ({ at }) => (at ? name(at) : 'Keys'),
  // Searches and rankings scan the index.
  every: (place) => (orderOf(place) || place.set.has('find') ? 30 : 5),
  command: (place) => {
    const [text, operands] = [place.set.get('find'), place.at ? [place.at] : []];
    if (text) return { words: ['cairn', 'find'], operands: [text, ...operands] };
    return {
      words: ['cairn', 'du', ...(orderOf(place) === 'keys' ? ['--largest'] : ['--depth', '1', '--all'])],
      operands,
    };
  },
  show: async (place, signal) => {
    const text = place.set.get('find') ?? '';
    const form = searchForm(
      [
        ['Prefix', place.at],
        ['Name contains', text],
      ],
      ([prefix, find]) => address('keys', prefix, { find }),
    );
    const head = [h('h1', {}, 'Keys'), form, crumbs(place.at, false)];
    try {
      return [...head, ...(await (text ? search(place, text, signal) : browse(place, signal)))];
    } catch (error) {
      if (!(error instanceof Refusal && error.isForbidden)) throw error;
      if (text) return [...head, empty('Searching needs the role root', 'You can still browse by prefix.')];
      return [...head, ...(await readable(place, signal))];
    }
  },
};

/**
 * @param {Place} place
 * @param {AbortSignal} signal
 */
async function browse(place, signal) {
  const { at, set } = place;
  const [order, from] = [orderOf(place), set.get('from') ?? ''];
  const list = (/** @type {string} */ prefix) =>
    order
      ? largest({ prefix, children: order === 'size' }, signal)
      : call('inspect/usage', { prefix, from: btoa(from), limit: ROWS, guess_folders: true }, signal);
  /** @type {UsageResponse} */
  let usage = await list(btoa(at));
  const { total = {} } = usage;
  // A folder that contains only one other folder is skipped. The link to the next page must name that one.
  let inner = at;
  for (let depth = 0; depth < 8 && !from && usage.parts?.length === 1 && !usage.parts[0].is_key; depth++) {
    inner = atob(usage.parts[0].name ?? '');
    usage = await list(btoa(inner));
  }
  if (!usage.parts?.length && !total.old_versions) return [nothing(at, from)];
  const old = Number(total.old_bytes) ? `; a compaction can free ${size(total.old_bytes)}` : '';
  const orders = Object.entries(ORDERS).map(([by, title]) =>
    h('a', { href: address('keys', at, { by }), 'aria-current': by === order && 'true' }, title),
  );
  const next = atob(usage.next ?? '');
  return [
    h(
      'p',
      { class: 'lead' },
      `${counted(total.keys, 'key')}, ${size(total.bytes)}${old}`,
      h('span', { class: 'choice' }, ...orders, h('a', { href: address('log', at) }, 'Recent changes')),
    ),
    ...(await quotas(inner, signal)),
    usageTable(at, usage.parts ?? [], total),
    order &&
      next &&
      h('p', { class: 'bad' }, `Incomplete: keys from ${name(next)} on were not examined. Choose a longer prefix.`),
    h(
      'p',
      { class: 'pages' },
      from && h('a', { href: address('keys', at) }, 'First page'),
      !order && next && h('a', { href: address('keys', inner, { from: next }) }, `Next ${ROWS}`),
    ),
  ];
}

/**
 * The largest keys or folders, merged from as many responses as it takes.
 * @param {{ prefix: string, children: boolean }} request
 * @param {AbortSignal} signal
 */
async function largest(request, signal) {
  /** @type {UsageResponse} */
  let all = {};
  for (let sent = 0; sent < REQUESTS && (!sent || all.next); sent++) {
    /** @type {UsageResponse} */
    const page = await call('inspect/largest', { ...request, from: all.next, limit: ROWS }, signal);
    const parts = [...(all.parts ?? []), ...(page.parts ?? [])];
    all = { ...page, parts: parts.sort((one, other) => Number(other.bytes) - Number(one.bytes)).slice(0, ROWS) };
  }
  return all;
}

/**
 * @param {Place} place
 * @param {string} text
 * @param {AbortSignal} signal
 */
async function search({ at, set }, text, signal) {
  const from = set.get('from') ?? '';
  /** @type {Usage[]} */
  const found = [];
  /** @type {UsageResponse} */
  let page = { next: btoa(from) };
  for (let sent = 0; sent < REQUESTS && found.length < ROWS && (!sent || page.next); sent++) {
    const request = { prefix: btoa(at), text: btoa(text), from: page.next, limit: ROWS - found.length };
    page = await call('inspect/search', request, signal);
    found.push(...(page.parts ?? []));
  }
  if (!found.length && !page.next)
    return [empty('No key matches', 'Only existing keys are searched, and only their names.')];
  const next = page.next && address('keys', at, { find: text, from: atob(page.next) });
  return [
    h('p', { class: 'lead' }, `${counted(found.length, 'matching key')}${next || from ? ' on this page' : ''}`),
    usageTable(at, found, page.total ?? {}),
    h(
      'p',
      { class: 'pages' },
      from && h('a', { href: address('keys', at, { find: text }) }, 'First page'),
      next && h('a', { href: next }, 'Continue the search'),
    ),
  ];
}

/**
 * @param {string} at
 * @param {Usage[]} parts
 * @param {Usage} total
 */
function usageTable(at, parts, total) {
  // The deleted keys of `cairn check cluster` are of no use to an operator.
  const listed = parts.filter((part) => Number(part.keys) || atob(part.name ?? '') !== 'cairn-check/');
  const rows = listed.map((part) => {
    const key = atob(part.name ?? '');
    const label = name(key.slice(at.lastIndexOf('/') + 1) || key) + (part.is_key || /[/:]$/.test(key) ? '' : '…');
    const link = h(
      'a',
      { class: part.is_key ? 'key' : 'folder', href: address(part.is_key ? 'key' : 'keys', key) },
      label,
    );
    const old = Number(part.old_bytes) ? size(part.old_bytes) : '';
    // Of current and old versions together, as in `cairn du`.
    const share = stored(part) / (stored(total) || 1);
    const shown = h('span', { class: 'share' }, bar(share), percent(share));
    // Deleted keys stay in the index, and can be restored, until they are compacted.
    if (!Number(part.keys)) return [h('span', { class: 'deleted' }, link, ' deleted'), '', '', old, shown];
    return [link, part.is_key ? '' : count(part.keys), size(part.bytes), old, shown];
  });
  return table(
    'Keys',
    [
      ['Name', 'name'],
      ['Keys', 'number'],
      ['Size', 'number'],
      ['Old versions', 'number wide'],
      ['Share', 'wide'],
    ],
    rows,
  );
}

/** @param {Usage} usage */
const stored = ({ bytes = '0', old_bytes = '0' }) => Number(bytes) + Number(old_bytes);

/** @param {number} share */
const percent = (share) => (share < 0.001 ? '< 0.1 %' : `${(share * 100).toFixed(share < 0.1 ? 1 : 0)} %`);

/**
 * @param {string} at
 * @param {string} from
 */
function nothing(at, from) {
  if (at || from) return empty('No key has this prefix', 'Prefixes are case-sensitive.');
  return empty('There are no keys yet', 'Create one with ', h('code', {}, 'etcdctl put greeting hello'));
}

/**
 * The same for users without the role root, by plain reads.
 * @param {Place} place
 * @param {AbortSignal} signal
 */
async function readable({ at, set }, signal) {
  const from = (set.get('from') ?? '') || at || '\0';
  const to = (set.get('to') ?? '') || prefixEnd(at);
  try {
    /** @type {import('./messages').RangeResponse} */
    const range = await call(
      'kv/range',
      { key: btoa(from), range_end: btoa(to), limit: ROWS, keys_only: true },
      signal,
    );
    const found = range.kvs ?? [];
    if (!found.length) return [nothing(at, '')];
    const last = atob(found[found.length - 1].key);
    const next = { from: `${last}\0`, to: to };
    const rows = found.map((pair) => {
      const key = atob(pair.key);
      return [
        h('a', { class: 'key', href: address('key', key) }, name(key.slice(at.lastIndexOf('/') + 1) || key)),
        count(pair.mod_revision),
        count(pair.version),
      ];
    });
    return [
      table(
        'Keys',
        [
          ['Name', 'name'],
          ['Revision', 'number'],
          ['Version', 'number'],
        ],
        rows,
      ),
      h('p', { class: 'pages' }, range.more && h('a', { href: address('keys', at, next) }, `Next ${ROWS}`)),
      h('p', { class: 'faint' }, 'Folders and sizes need the role root.'),
    ];
  } catch (error) {
    if (!(error instanceof Refusal && error.isForbidden)) throw error;
    return permitted(await permissions(signal));
  }
}

/**
 * What the user may read, by the roles that it has.
 * @param {AbortSignal} signal
 */
async function permissions(signal) {
  /** @type {{ roles?: string[] }} */
  const { roles = [] } = await call('auth/user/get', { name: userName() }, signal).catch((error) => {
    // A certificate can name a user who does not exist.
    if (error instanceof Refusal && /user name not found/.test(error.message)) return {};
    throw error;
  });
  /** @type {{ perm?: import('./messages').Permission[] }[]} */
  const found = await Promise.all(roles.map((role) => call('auth/role/get', { role }, signal)));
  return found.flatMap(({ perm = [] }) => perm).filter(({ permType }) => permType !== 'WRITE');
}

/** @param {import('./messages').Permission[]} permissions */
function permitted(permissions) {
  if (!permissions.length)
    return [empty('You may not read any keys', `No role of ${userName()} has a permission to read.`)];
  const items = permissions.map((permission) => {
    const [key, end] = [atob(permission.key ?? ''), atob(permission.range_end ?? '')];
    if (!end) return h('li', {}, h('a', { href: address('key', key) }, name(key)));
    const isPrefix = end === prefixEnd(key);
    const range = isPrefix ? {} : { from: key, to: end };
    const words = isPrefix
      ? `${name(key)}…`
      : `${name(key)} and all after it${end === '\0' ? '' : ` before ${name(end)}`}`;
    return h('li', {}, h('a', { href: address('keys', isPrefix ? key : '', range) }, words));
  });
  return [h('p', {}, `These are the keys that ${userName()} may read:`), h('ul', {}, ...items)];
}
