// What the folders and keys below a prefix occupy, by name or by size. It needs the role root.

import { call } from './api.js';
import { bar, h, partLink, table } from './dom.js';
import { address, count, counted, name, size } from './text.js';

/** @typedef {import('./messages').Place} Place */
/** @typedef {import('./messages').Usage} Usage */
/** @typedef {import('./messages').UsageResponse} UsageResponse */

const ROWS = 100;

/** The most requests for one ranking. Each examines up to two million keys. */
const REQUESTS = 10;

/**
 * @param {Place} place
 * @param {string} by `name`, `size`, or `keys` for the largest single keys.
 * @param {AbortSignal} signal
 * @returns {Promise<import('./messages').Listing | undefined>}
 */
export async function sizes({ at, set }, by, signal) {
  const isRanking = by !== 'name';
  const from = set.get('from') ?? '';
  const list = (/** @type {string} */ prefix) =>
    isRanking
      ? largest(prefix, by, signal)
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
  if (!usage.parts?.length && !total.old_versions) return undefined;
  const old = Number(total.old_bytes) ? `; a compaction can free ${size(total.old_bytes)}` : '';
  const next = atob(usage.next ?? '');
  const content = [
    usageTable(at, usage.parts ?? [], total, by),
    isRanking &&
      next &&
      h('p', { class: 'bad' }, `Incomplete: keys from ${name(next)} on were not examined. Choose a longer prefix.`),
    h(
      'p',
      { class: 'pages' },
      from && h('a', { href: address('keys', at, { by }) }, 'First page'),
      !isRanking && next && h('a', { href: address('keys', inner, { by, from: next }) }, `Next ${ROWS}`),
    ),
  ];
  const summary = `${counted(total.keys, 'key')}, ${size(total.bytes)}${old}`;
  return { inner, keys: Number(total.keys ?? 0), summary, content };
}

/**
 * The largest keys or folders, merged from as many responses as it takes.
 * @param {string} prefix
 * @param {string} by
 * @param {AbortSignal} signal
 */
async function largest(prefix, by, signal) {
  const request = { prefix, children: by === 'size' };
  /** @type {UsageResponse} */
  let all = {};
  for (let sent = 0; sent < REQUESTS && (!sent || all.next); sent++) {
    /** @type {UsageResponse} */
    const page = await call('inspect/largest', { ...request, from: all.next, limit: ROWS }, signal);
    const parts = [...(all.parts ?? []), ...(page.parts ?? [])];
    all = { ...page, parts: parts.sort((one, other) => weight(other, by) - weight(one, by)).slice(0, ROWS) };
  }
  return all;
}

/**
 * @param {string} at
 * @param {Usage[]} parts
 * @param {Usage} total
 * @param {string} by
 */
function usageTable(at, parts, total, by) {
  // The deleted keys of `cairn check cluster` are of no use to an operator.
  const listed = parts.filter((part) => Number(part.keys) || atob(part.name ?? '') !== 'cairn-check/');
  const rows = listed.map((part) => {
    const link = partLink(at, part, { by });
    const old = Number(part.old_bytes) ? size(part.old_bytes) : '';
    const share = weight(part, by) / (weight(total, by) || 1);
    const shown = h('span', { class: 'share' }, bar(share), percent(share));
    // Deleted keys stay in the index, and can be restored, until they are compacted.
    if (!Number(part.keys)) return [h('span', { class: 'deleted' }, link, ' deleted'), '', '', old, shown];
    return [link, part.is_key ? '' : count(part.keys), size(part.bytes), old, shown];
  });
  return table(
    'Keys',
    [
      ['Name', 'name'],
      ['Keys', 'number wide'],
      ['Stored', 'number'],
      ['Old versions', 'number'],
      ['Share', 'wide'],
    ],
    rows,
  );
}

/**
 * The size that decides both the order and the share. As in `cairn du`, it includes old versions, except for the largest single keys.
 * @param {Usage} usage
 * @param {string} by
 */
const weight = ({ bytes = '0', old_bytes = '0' }, by) => Number(bytes) + (by === 'keys' ? 0 : Number(old_bytes));

/** @param {number} share */
const percent = (share) => (share < 0.001 ? '< 0.1 %' : `${(share * 100).toFixed(share < 0.1 ? 1 : 0)} %`);
