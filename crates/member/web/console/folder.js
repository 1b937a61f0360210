// A folder or a search, with values, TTLs and ages. The member leaves out the keys that the user may not read.

import { call } from './api.js';
import { ago, h, partLink, table } from './dom.js';
import { address, counted, duration, id, isPrintable, size, toArray, visible } from './text.js';

/** @typedef {import('./messages').Entry} Entry */
/** @typedef {import('./messages').Folder} Folder */
/** @typedef {import('./messages').Listing} Listing */
/** @typedef {import('./messages').Place} Place */

const ROWS = 100;

/** The most requests for one search. Each examines up to two million keys. */
const REQUESTS = 10;

/** Keys whose values are not shown in passing: by the last part of their name, or by a folder. */
const SENSITIVE = /(passw(or)?d|secret|token|credential|(api|private)[-_]?key)[^/]*$|(^|\/)secrets?\/|[._-]pass$/i;

/** The same for values: such a field, a URL with a password, or a private key. */
const HAS_CREDENTIAL = /(passw(or)?d|secret|token|api[-_]?key)["']?\s*[:=]|:\/\/[^\s/@]*:[^\s/@]+@|PRIVATE KEY-/i;

/**
 * @param {Place} place
 * @param {AbortSignal} signal
 * @returns {Promise<Listing | undefined>}
 */
export async function values({ at, set }, signal) {
  const from = set.get('from') ?? '';
  /** @type {(prefix: string) => Promise<Folder>} */
  const list = (prefix) => call('inspect/browse', { prefix: btoa(prefix), from: btoa(from), limit: ROWS }, signal);
  let inner = at;
  let folder = await list(at);
  // A folder that contains only one other folder is skipped. The link to the next page must name that one.
  for (let depth = 0; depth < 8 && !from && folder.entries?.length === 1 && !folder.entries[0].is_key; depth++) {
    inner = atob(folder.entries[0].name);
    folder = await list(inner);
  }
  const { keys, entries = [], next } = folder;
  if (!keys) return undefined;
  const title = entries.length < ROWS ? 'Next page' : `Next ${ROWS}`;
  const pages = h(
    'p',
    { class: 'pages' },
    from && h('a', { href: address('keys', at) }, 'First page'),
    next && h('a', { href: address('keys', inner, { from: atob(next) }) }, title),
  );
  return { inner, keys: Number(keys), summary: counted(keys, 'key'), content: [entryTable(at, entries), pages] };
}

/**
 * @param {Place} place
 * @param {AbortSignal} signal
 * @returns {Promise<Listing | undefined>}
 */
export async function search({ at, set }, signal) {
  const find = set.get('find') ?? '';
  const from = set.get('from') ?? '';
  /** @type {Entry[]} */
  const found = [];
  let next = from;
  for (let sent = 0; sent < REQUESTS && found.length < ROWS && (!sent || next); sent++) {
    const request = { prefix: btoa(at), text: btoa(find), from: btoa(next), limit: ROWS - found.length };
    /** @type {Folder} */
    const page = await call('inspect/browse', request, signal);
    found.push(...(page.entries ?? []));
    next = atob(page.next ?? '');
  }
  if (!found.length && !next) return undefined;
  const pages = h(
    'p',
    { class: 'pages' },
    from && h('a', { href: address('keys', at, { find }) }, 'First page'),
    next && h('a', { href: address('keys', at, { find, from: next }) }, 'Continue the search'),
  );
  const summary = `${counted(found.length, 'matching key')}${next || from ? ' on this page' : ''}`;
  return { inner: at, keys: found.length, summary, content: [entryTable(at, found), pages] };
}

/**
 * @param {string} at
 * @param {Entry[]} entries
 */
function entryTable(at, entries) {
  const rows = entries.map((entry) => {
    const link = partLink(at, entry);
    if (!entry.is_key) return [link, faint(counted(entry.keys, 'key')), '', '', ''];
    return [link, preview(entry), timeToLive(entry), size(entry.value_size), entry.time ? ago(entry.time) : '–'];
  });
  const element = table(
    'Keys',
    [
      ['Name', 'name'],
      ['Value', 'preview'],
      ['TTL', 'number ttl'],
      ['Value size', 'number wide faint size'],
      ['Changed', 'number wide faint age'],
    ],
    rows,
    entries.map(({ name }) => name),
  );
  element.className = 'values';
  return element;
}

const faint = (/** @type {string} */ text) => h('span', { class: 'faint' }, text);
const badge = (/** @type {string} */ text) => h('span', { class: 'badge' }, text);

/** @param {Entry} entry */
function preview({ name, value = '', value_size = '0', is_secret, kind }) {
  const bytes = atob(value);
  if (is_secret || SENSITIVE.test(atob(name)) || (!kind && HAS_CREDENTIAL.test(bytes))) return badge('•••••• hidden');
  if (!bytes) return faint('empty');
  if (bytes.startsWith('k8s:enc:')) return badge('encrypted');
  const isCut = bytes.length < Number(value_size);
  // As a stream, because the cut can be inside a character.
  const text = new TextDecoder().decode(toArray(bytes), { stream: isCut });
  if (text.includes('\ufffd') || !isPrintable(text)) return badge(kind ? `Kubernetes ${visible(kind)}` : 'binary');
  const line = visible(text.replace(/\s+/g, ' ')) + (isCut ? '…' : '');
  return h('code', { title: line }, line);
}

/** @param {Entry} entry */
function timeToLive({ lease, ttl = '0' }) {
  if (!lease) return '';
  const words = Number(ttl) < 0 ? 'unknown' : duration(Number(ttl));
  return h('a', { class: 'badge', href: address('lease', id(lease)), title: `Lease ${id(lease)}` }, words);
}
