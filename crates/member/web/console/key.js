// One key: its value, its versions and its lease. The screen follows changes.

import { call, Refusal, session } from './api.js';
import { ago, crumbs, empty, h, table } from './dom.js';
import { address, count, duration, id, name, size } from './text.js';
import { valueSection } from './value.js';

/** @typedef {import('./messages').Place} Place */
/** @typedef {import('./messages').Version} Version */

/** The versions in the list. */
const VERSIONS = 50;

/** The same for users without the role root, for whom each of them is a call. */
const PLAIN_VERSIONS = 10;

/** @type {import('./messages').Screen} */
export const key = {
  title: ({ at }) => name(at),
  every: () => 10,
  command: ({ at, set }) => {
    const revision = set.get('rev');
    const words =
      set.get('as') === 'diff' && session.isRoot ? ['history'] : ['get', ...(revision ? ['--at', revision] : [])];
    return { words: ['cairn', ...words], operands: [at] };
  },
  show: async (place, signal) => {
    const revision = Number(place.set.get('rev') ?? 0);
    const before = session.isRoot ? Number(place.set.get('before')) || 0 : 0;
    const { newest, versions, more, shown, previous, note, absence } = await read(place.at, revision, before, signal);
    const current = newest ?? shown;
    const page = (before = '') => address('key', place.at, { ...Object.fromEntries(place.set), before });
    const ttl = current?.lease ? await timeToLive(current.lease, signal) : '';
    return [
      ...head(place.at, current, shown, ttl),
      shown
        ? await valueSection(place, { current: current ?? shown, shown, previous }, signal)
        : current &&
          empty(
            `No value at revision ${count(revision)}`,
            absence ?? 'The key did not exist yet, or that version is compacted.',
          ),
      versions.length > 0 && h('h2', {}, 'History'),
      versions.length > 0 && history(place, versions, shown),
      h(
        'p',
        { class: 'pages' },
        before > 0 && h('a', { href: page() }, 'Newest versions'),
        more && h('a', { href: page(versions.at(-1)?.revision) }, 'Older versions'),
      ),
      h('p', { class: 'faint' }, note),
    ];
  },
  // Polls, because a watch would occupy one of the six connections that a browser has for all tabs of a host.
  version: async ({ at }, signal) => {
    /** @type {import('./messages').RangeResponse} */
    const { kvs } = await call('kv/range', { key: btoa(at), keys_only: true, serializable: true }, signal);
    return kvs?.[0].mod_revision ?? '0';
  },
};

/**
 * The newest version of a key, a page of its versions, the one that is asked for, and the one before that.
 * @param {string} at
 * @param {number} revision 0 for the newest.
 * @param {number} before The page has the versions before this revision; 0 for the first page.
 * @param {AbortSignal} signal
 * @returns {Promise<{ newest?: Version, versions: Version[], more?: boolean, shown?: Version, previous?: Version, note: string, absence?: string }>}
 */
async function read(at, revision, before, signal) {
  const key = btoa(at);
  if (!session.isRoot) return readPlainly(key, revision, signal);
  /** @type {import('./messages').History[]} */
  const [all, two] = await Promise.all([
    call('inspect/history', { key, limit: VERSIONS, before }, signal),
    call('inspect/history', { key, limit: 2, with_values: true, before: revision && revision + 1 }, signal),
  ]);
  const [shown, next] = two.versions ?? [];
  // An answer with long values has fewer of them.
  const previous = next ?? (shown && two.more ? await version(key, Number(shown.revision), signal) : undefined);
  const compacted = Number(all.compact_revision ?? 0);
  const end = compacted ? `Versions that were replaced before revision ${count(compacted)} are compacted.` : '';
  return {
    newest: before ? await version(key, 0, signal) : all.versions?.[0],
    versions: all.versions ?? [],
    more: all.more,
    shown,
    previous,
    note: all.more ? '' : end,
  };
}

/**
 * What `read` returns for a user without the role root. `absence` is the reason why no version is shown.
 * @param {string} key
 * @param {number} revision
 * @param {AbortSignal} signal
 */
async function readPlainly(key, revision, signal) {
  const versions = await plainVersions(key, 0, PLAIN_VERSIONS, signal);
  const note = 'Times, deletions and a longer history need the role root.';
  const list = { newest: versions[0], versions, note };
  if (!revision) return { ...list, shown: versions[0], previous: versions[1] };
  // A listed version can be read even if the revision that wrote it is compacted.
  const listed = versions.find((version) => Number(version.revision) <= revision);
  try {
    const [shown, previous] = await plainVersions(key, Number(listed?.readAt ?? revision), 2, signal);
    const newest = versions[0] ?? (shown && { revision: '0', deleted: true });
    return { ...list, newest, shown, previous, absence: 'The key did not exist at that revision.' };
  } catch (error) {
    // Out of range: compacted, or in the future.
    if (!(error instanceof Refusal && error.code === 11)) throw error;
    return { ...list, absence: `The member cannot read it: ${error.message}.` };
  }
}

/**
 * The version before a revision, or the newest for 0.
 * @param {string} key
 * @param {number} before
 * @param {AbortSignal} signal
 */
async function version(key, before, signal) {
  /** @type {import('./messages').History} */
  const { versions = [] } = await call('inspect/history', { key, limit: 1, with_values: true, before }, signal);
  return versions[0];
}

/**
 * Versions by plain reads, each at the revision before the last one's.
 * @param {string} key
 * @param {number} from The revision of the first read; 0 for the current one.
 * @param {number} most
 * @param {AbortSignal} signal
 */
async function plainVersions(key, from, most, signal) {
  /** @type {Version[]} */
  const versions = [];
  let revision = from;
  while (versions.length < most) {
    /** @type {import('./messages').RangeResponse} */
    const { header, kvs: [pair] = [] } = await call('kv/range', { key, revision }, signal).catch((error) => {
      // The rest is compacted.
      if (error instanceof Refusal && versions.length) return {};
      throw error;
    });
    if (!pair) break;
    const { mod_revision, value = '', lease, version } = pair;
    const readAt = revision ? String(revision) : header?.revision;
    const size = String(atob(key).length + atob(value).length);
    versions.push({ revision: mod_revision, readAt, size, value, lease, version });
    revision = Number(mod_revision) - 1;
    if (version === '1') break;
  }
  return versions;
}

/**
 * When a lease expires, if the user may read that.
 * @param {string} lease
 * @param {AbortSignal} signal
 */
async function timeToLive(lease, signal) {
  try {
    /** @type {import('./messages').Lease} */
    const { TTL = '0' } = await call('lease/timetolive', { ID: lease }, signal);
    return Number(TTL) > 0 ? `, which expires in ${duration(Number(TTL))} unless it is renewed` : ', which has expired';
  } catch (error) {
    if (error instanceof Refusal) return '';
    throw error;
  }
}

/**
 * @param {string} at
 * @param {Version | undefined} current
 * @param {Version | undefined} shown
 * @param {string} ttl
 */
function head(at, current, shown, ttl) {
  const title = [crumbs(at, true), h('h1', { class: 'key' }, name(at))];
  if (!current) return [...title, empty('Key not found', 'It appears here when it is written.')];
  if (current.deleted) {
    // Only root learns the revision of a deletion.
    if (current.revision === '0') return [...title, h('p', { class: 'lead bad' }, 'The key no longer exists.')];
    return [
      ...title,
      h(
        'p',
        { class: 'lead bad' },
        'Deleted ',
        current.time && ago(current.time),
        ` at revision ${count(current.revision)}.`,
      ),
    ];
  }
  const lease =
    current.lease &&
    h(
      'span',
      {},
      '; attached to lease ',
      h('a', { href: address('lease', id(current.lease)) }, id(current.lease)),
      ttl,
    );
  const length = shown?.revision === current.revision ? `${size(atob(shown.value ?? '').length)}, ` : '';
  const time = current.time && h('span', {}, ', ', ago(current.time));
  return [
    ...title,
    h(
      'p',
      { class: 'lead' },
      `${length}version ${count(current.version)}, written at `,
      h('span', { role: 'status' }, `revision ${count(current.revision)}`),
      time,
      lease,
    ),
  ];
}

/**
 * @param {Place} place
 * @param {Version[]} versions
 * @param {Version | undefined} shown
 */
function history({ at, set }, versions, shown) {
  const rows = versions.map((version) => {
    const { revision, deleted, lease } = version;
    const what = deleted ? 'deleted' : version.version === '1' ? 'created' : 'changed';
    return [
      h(
        'a',
        {
          href: address('key', at, { rev: revision, as: 'diff', before: set.get('before') ?? '' }),
          'aria-current': revision === shown?.revision && 'true',
        },
        count(revision),
      ),
      version.time ? ago(version.time) : '',
      h('span', { class: deleted ? 'bad' : '' }, what),
      deleted ? '' : size(version.size),
      lease ? h('a', { href: address('lease', id(lease)) }, id(lease)) : '',
    ];
  });
  return table(
    'History',
    [['Revision'], ['Time'], ['Change', 'word'], ['Stored', 'number'], ['Lease', 'wide']],
    rows,
    versions.map(({ revision }) => revision),
  );
}
