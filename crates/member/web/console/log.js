// The changes below a prefix, newest first: what each revision did, who wrote it, and the command that undoes it.

import { call } from './api.js';
import { undoLine } from './command.js';
import { empty, h, searchForm } from './dom.js';
import { address, count, counted, dateTime, decode, id, name, prefixEnd, visible } from './text.js';

/** @typedef {import('./messages').LogEntry} LogEntry */
/** @typedef {LogEntry & { repeats?: number }} Row With the number of older entries that are folded into it. */

const ENTRIES = 50;

const LOST_LEASE =
  'These keys had a lease and may be locks. Undo restores them only with --without-lease, and they then never expire.';

/** The most requests for one page: a response can be empty although older entries exist. */
const REQUESTS = 10;

/** The entries of each request after the first, whose entries were not enough or were folded. */
const FURTHER = 200;

/** Whether a key of Kubernetes has appeared since the page was loaded. The second kind exists below any --etcd-prefix. */
let hasKubernetes = false;
const OF_KUBERNETES = /^\/registry\/|\/masterleases\//;

/** What Kubernetes writes all the time. */
const HEARTBEATS = '/registry/leases/ /registry/masterleases/ /registry/events/';

/**
 * The conditions in the address, as bytes. `exclude` has prefixes between spaces.
 * @param {URLSearchParams} set
 */
const conditions = (set) => ({
  namespace: set.get('namespace') ?? '',
  exclude: set.get('exclude') ?? '',
  author: set.get('author') ?? '',
  only: set.get('only') === 'deletions' ? 'deletions' : '',
});

/** @param {string} prefixes */
const split = (prefixes) => prefixes.split(' ').filter(Boolean);

/** @type {import('./messages').Screen} */
export const log = {
  title: ({ at }) => `Log ${name(at)}`.trim(),
  every: () => 3,
  command: ({ at, set }) => {
    const { namespace, exclude, author, only } = conditions(set);
    const flags = [
      ...(namespace ? ['--namespace', namespace] : []),
      ...split(exclude).flatMap((prefix) => ['--exclude', prefix]),
      ...(author ? ['--author', author] : []),
      ...(only ? ['--deletions'] : []),
    ];
    return { words: ['cairn', 'log', ...flags], operands: at ? [at] : [] };
  },
  show: async ({ at, set }, signal) => {
    const newest = Number(set.get('to')) || 0;
    const chosen = conditions(set);
    const { namespace, exclude, author, only } = chosen;
    const filter = Object.values(chosen).some(Boolean)
      ? {
          namespace: decode(namespace) ?? name(namespace),
          excluded: split(exclude).map((prefix) => btoa(prefix)),
          deletions_only: Boolean(only),
          root: rootOf(at),
        }
      : undefined;
    const { entries, next, compacted, unreachable, unknown } = await read(
      at,
      filter,
      decode(author) ?? name(author),
      newest,
      !set.has('each'),
      signal,
    );
    const form = searchForm(
      [
        ['Kubernetes namespace', namespace],
        ['Exclude prefixes', exclude],
        ['Author', author],
        ['Prefix', at],
      ],
      ([namespace, exclude, author, prefix]) => address('log', prefix, { namespace, exclude, author, only }),
    );
    hasKubernetes ||= [at, ...entries.map(({ prefix = '' }) => atob(prefix))].some((key) => OF_KUBERNETES.test(key));
    form.firstElementChild?.toggleAttribute('hidden', !hasKubernetes && !namespace);
    const kept = { ...chosen, each: set.get('each') ?? '' };
    const choice = (/** @type {string} */ title, /** @type {object} */ change, isCurrent = false) =>
      h('a', { href: address('log', at, { ...chosen, ...change }), 'aria-current': isCurrent && 'true' }, title);
    const hasHeartbeats = entries.some(({ prefix = '' }) =>
      split(HEARTBEATS).some((start) => atob(prefix).startsWith(start)),
    );
    const choices = h(
      'div',
      { class: 'choice' },
      choice('All changes', { only: '' }, !only),
      choice('Only deletions', { only: 'deletions' }, Boolean(only)),
      hasHeartbeats && choice('Hide Leases and Events', { exclude: `${exclude} ${HEARTBEATS}`.trim() }),
    );
    const nothing = next
      ? empty('No changes in the revisions searched so far', 'Continue with "Older".')
      : empty('No changes', `The history that this member keeps has no ${at || filter ? 'matching ' : ''}change.`);
    return [
      h('h1', {}, 'Log'),
      form,
      choices,
      entries.length ? h('ol', { class: 'log', 'aria-label': 'Changes' }, ...entries.map(entry)) : nothing,
      h(
        'p',
        { class: 'pages' },
        newest > 0 && h('a', { href: address('log', at, kept) }, 'Newest'),
        next > 0 && h('a', { href: address('log', at, { ...kept, to: String(next) }) }, 'Older'),
      ),
      !next && compacted > 0 && h('p', { class: 'faint' }, `Revisions up to ${count(compacted)} are compacted.`),
      unknown > 0 && h('p', { class: 'faint' }, `Not listed: ${counted(unknown, 'change')} with an unknown author.`),
      ...unknownAuthors([...unreachable]),
    ];
  },
};

/**
 * A note for each member or replica that could not be asked for the authors of its writes.
 * @param {string[]} unreachable Each is a name and a reason.
 */
export const unknownAuthors = (unreachable) =>
  unreachable.map((one) => h('p', { class: 'faint' }, `Some clients may be unknown. Not included: ${visible(one)}.`));

/**
 * Kubernetes' --etcd-prefix, as `cairn log` takes it from its prefix. Empty for the default.
 * @param {string} prefix
 */
const rootOf = (prefix) => ('/registry/'.startsWith(prefix.slice(0, 10)) ? '' : btoa(prefix.replace(/\/?$/, '/')));

/**
 * @param {string} prefix
 * @param {object | undefined} filter
 * @param {string} author The only user or IP address whose changes are wanted; empty for all.
 * @param {number} newest 0 for the current revision.
 * @param {boolean} folds
 * @param {AbortSignal} signal
 */
async function read(prefix, filter, author, newest, folds, signal) {
  const range = prefix ? { key: btoa(prefix), range_end: btoa(prefixEnd(prefix)) } : {};
  const page = { entries: /** @type {Row[]} */ ([]), next: newest, compacted: 0, unreachable: new Set(), unknown: 0 };
  const add = folds ? folding(page.entries) : (/** @type {Row} */ entry) => page.entries.push(entry);
  for (let sent = 0; sent < REQUESTS && page.entries.length < ENTRIES && (!sent || page.next); sent++) {
    const request = { ...range, filter, to_revision: page.next, limit: sent ? FURTHER : ENTRIES };
    /** @type {import('./messages').Log} */
    const response = await call('inspect/log', request, signal);
    const rest = response.entries ?? [];
    while (rest.length && page.entries.length < ENTRIES) {
      const entry = /** @type {LogEntry} */ (rest.shift());
      if (!author || [entry.author?.user, entry.author?.address].includes(author)) add(entry);
      else if (!entry.author && !entry.lease_expired) page.unknown++;
    }
    page.next = Number(rest[0]?.revision ?? response.next_revision ?? 0);
    page.compacted = Number(response.compact_revision ?? 0);
    for (const member of response.unreachable ?? []) page.unreachable.add(member);
  }
  return page;
}

/**
 * Returns a function that appends an entry. One client's changes of one key share a row, up to the next entry of another kind.
 * @param {Row[]} rows
 */
function folding(rows) {
  /** @type {Map<string, Row>} */
  const open = new Map();
  return (/** @type {Row} */ entry) => {
    const identity = `${entry.prefix} ${client(entry.author)}`;
    if (entry.changed !== '1' || totalOf(entry) !== 1) open.clear();
    else if (!open.has(identity)) open.set(identity, entry);
    const row = open.get(identity) ?? entry;
    if (row === entry) rows.push(entry);
    else row.repeats = (row.repeats ?? 0) + 1;
  };
}

/** @param {LogEntry} entry */
const totalOf = ({ created = '0', changed = '0', deleted = '0' }) =>
  Number(created) + Number(changed) + Number(deleted);

/** @param {Row} entry */
function entry(entry) {
  const { revision, time, keys = [], repeats } = entry;
  const prefix = atob(entry.prefix ?? '');
  const counts = Object.entries({ created: entry.created, changed: entry.changed, deleted: entry.deleted });
  const done = counts.filter(([, keys]) => Number(keys));
  const total = totalOf(entry);
  const link = (/** @type {string} */ key) =>
    h('a', { class: 'key', href: address('key', key, { rev: revision, as: 'diff' }) }, name(key));
  const verbs = done.map(([verb, keys]) => (total === 1 ? verb : `${verb} ${counted(keys, 'key')}`)).join(', ');
  const folder =
    prefix && h('span', {}, 'under ', h('a', { class: 'key', href: address('keys', prefix) }, name(prefix)));
  const items = keys.map(({ key, version = '0' }) =>
    h('li', {}, `${['deleted', 'created'][Number(version)] ?? 'changed'} `, link(atob(key))),
  );
  if (total > keys.length) items.push(h('li', { class: 'faint' }, `and ${count(total - keys.length)} more`));
  return h(
    'li',
    // A new entry at the top must not move an open command to another entry.
    { 'data-id': revision },
    h('span', { class: 'faint' }, Number(time) ? dateTime(time) : 'Time unknown'),
    h('span', { class: 'faint' }, `revision ${count(revision)}`),
    h(
      'p',
      {},
      author(entry),
      h('b', { class: Number(entry.deleted) > 0 && 'bad' }, verbs),
      ' ',
      total === 1 ? link(prefix) : folder,
      repeats ? ' ' : '',
      repeats
        ? h(
            'a',
            { class: 'badge', href: address('log', prefix, { to: revision, each: '1' }) },
            `and ${counted(repeats, 'time')} before`,
          )
        : '',
    ),
    h(
      'details',
      {},
      h('summary', {}, entry.only_locks ? 'Details' : 'Details and undo'),
      total > 1 && h('ul', {}, ...items),
      entry.author?.user_agent && h('p', { class: 'faint' }, `Client: ${visible(entry.author.user_agent)}`),
      ...undoCommand(entry),
    ),
  );
}

/** @param {LogEntry['author']} author */
export const client = (author) =>
  author
    ? `${visible(author.user ?? '') || 'A client'}${author.address ? ` from ${author.address}` : ''}`
    : 'An unknown client';

/** @param {LogEntry} entry */
function author({ author, lease, lease_expired }) {
  if (lease_expired) return `The expiry of lease ${id(lease)} `;
  const who = client(author);
  return lease ? `${who} revoked lease ${id(lease)}, which ` : `${who} `;
}

/** @param {LogEntry} entry */
export function undoCommand({ undo, only_locks, lease }) {
  if (only_locks) return [h('p', { class: 'faint' }, 'These keys belong to locks or elections, which undo skips.')];
  if (!undo) return [];
  return [
    lease && h('p', {}, LOST_LEASE),
    h('p', { class: 'faint' }, 'This command undoes the change. It shows its plan and asks before it writes:'),
    h('div', { class: 'command' }, ...undoLine(undo)),
    undo.note && h('p', { class: 'faint' }, undo.note),
  ];
}
