// Undoes a deletion that the user has just made. It uses plain reads and writes, and so needs no further permissions.

import { call, Refusal, session } from './api.js';
import { alertLine, leave, open, protect, reason } from './dialog.js';
import { button, h, keyList, refresh } from './dom.js';
import { undoCommand } from './log.js';
import { quotaAdvice, raiseCommand, tenantsOf } from './tenants.js';
import { count, counted } from './text.js';

/** @typedef {import('./messages').KeyRange} KeyRange */
/** @typedef {import('./messages').KeyValue} KeyValue */

/** The most keys in one read with and without values, and the most keys and characters in one transaction. */
const PAGE = 200;
const NAMES = 5000;
const BATCH = 50;
const BATCH_SIZE = 500_000;

const RESTORED = 'restored';
const DENIED = 'skipped (permission denied)';

/**
 * Explains why an undo would not restore all keys of a range. Undefined if no reason is known.
 * @param {KeyRange} range
 */
export async function undoWarning(range) {
  const parts = [...(await quotaWarnings(range)), ...(await leaseWarning(range))];
  return parts.length ? h('div', { class: 'warning' }, ...parts) : undefined;
}

/**
 * A sentence for each exceeded quota. An undo would have to exceed that quota again, which the member refuses.
 * @param {KeyRange} range
 */
async function quotaWarnings(range) {
  if (session.isRoot) {
    const exceeded = (await tenantsOf(range)).filter(({ bytes = '0', quota }) => Number(bytes) > Number(quota));
    return exceeded.map(({ name }) =>
      h('p', {}, `Tenant ${name} is above its quota, so you cannot undo this until you run `, raiseCommand(name), '.'),
    );
  }
  // Other users cannot list the tenants, but a quota also refuses the trial of a new key.
  const isRefused = await restore([{ key: btoa(`${range.start}\0`) }], true).then(
    () => false,
    (error) => error instanceof Refusal && error.isOutOfSpace,
  );
  const words =
    'The quota for these keys is reached, so you cannot undo this until root makes room or raises the quota.';
  return isRefused ? [h('p', {}, words)] : [];
}

/**
 * Names the keys that this user could delete but not restore, if there are any. A put with a lease needs the permission to
 * write all keys of that lease.
 * @param {KeyRange} range
 */
async function leaseWarning({ start, end }) {
  if (session.isRoot) return [];
  /** @type {KeyValue[]} */
  const leased = [];
  for await (const pairs of pages({ key: btoa(start), range_end: btoa(end), keys_only: true, limit: NAMES }))
    leased.push(...pairs.filter(({ lease }) => lease));
  const samples = [...new Map(leased.map((pair) => [pair.lease, pair])).values()];
  // A full quota refuses the trial, and must not prevent a deletion.
  const outcomes = await restore(samples, true).catch((error) => {
    if (error instanceof Refusal && error.code === 8) return [];
    throw error;
  });
  const denied = new Set(samples.filter((_, at) => outcomes[at] === DENIED).map(({ lease }) => lease));
  const keys = leased.filter(({ lease }) => denied.has(lease)).map(({ key }) => atob(key));
  if (!keys.length) return [];
  const words = `You cannot undo this for ${counted(keys.length, 'key')}, whose lease also has keys that you may not write.`;
  return [h('p', {}, `${words} Only root can restore:`), keyList(keys)];
}

/**
 * @param {KeyRange} range
 * @param {import('./messages').TxnResponse} deletion
 */
export async function offerUndo({ start, end }, { header: { revision }, responses }) {
  const deleted = counted(responses?.[0].response_delete_range?.deleted, 'key');
  const state = h('p', { role: 'status' }, `Deleted ${deleted} at revision ${count(revision)}.`);
  const hint = h('div', {}, h('p', {}, 'Undo restores the keys with their leases, until the history is compacted.'));
  const failure = alertLine();
  const range = { key: btoa(start), range_end: btoa(end) };
  /** The part that is not restored yet. */
  const rest = { ...range, revision: Number(revision) - 1, limit: PAGE };
  /** The keys by what became of them. @type {Map<string, string[]>} */
  const outcomes = new Map([[RESTORED, []]]);
  const undo = async () => {
    submit.disabled = true;
    failure.textContent = '';
    try {
      for await (const pairs of pages(rest)) {
        for (const [at, outcome] of (await restore(pairs)).entries()) {
          if (!outcomes.has(outcome)) outcomes.set(outcome, []);
          outcomes.get(outcome)?.push(atob(pairs[at].key));
        }
        const sentences = [...outcomes].map(([outcome, keys]) => `${counted(keys.length, 'key')} ${outcome}.`);
        state.textContent = sentences.join(' ');
      }
      hint.replaceWith(...[...outcomes].flatMap(([outcome, keys]) => skipped(outcome, keys, revision)));
      submit.remove();
    } catch (error) {
      failure.textContent = `The undo is incomplete: ${reason(error)}.`;
      submit.disabled = false;
      failure.append(h('span', {}, ...(await quotaAdvice(error, { start, end }))));
    }
    refresh();
  };
  const submit = button('Undo', undo);
  const buttons = h('div', { class: 'buttons' }, submit, button('Close', leave, 'primary'));
  open('Deletion of', start, state, hint, failure, buttons);
  // Leaving the page would stop a running undo halfway.
  protect(() => submit.disabled && submit.isConnected);
  if (!session.isRoot) return;
  const request = { ...range, from_revision: revision, to_revision: revision };
  // The screen Log has the command too.
  const { entries = [] } = await call('inspect/log', request).catch(() => ({}));
  hint.append(h('div', {}, ...entries.flatMap(undoCommand)));
}

/**
 * Lists the keys with one outcome, unless they were restored.
 * @param {string} outcome
 * @param {string[]} keys
 * @param {string} revision Of the deletion.
 */
function skipped(outcome, keys, revision) {
  if (outcome === RESTORED) return [];
  const way = `Root can restore them: the screen Log has the command at revision ${count(revision)}.`;
  return [h('p', {}, `These keys were ${outcome}. `, outcome === DENIED && way), keyList(keys)];
}

/**
 * Reads a range in pages. The request moves past each page once that is processed, so it can be resumed after an error.
 * @param {{ key: string, [field: string]: unknown }} rest
 */
async function* pages(rest) {
  while (rest.key) {
    /** @type {import('./messages').RangeResponse} */
    const { kvs = [], more } = await call('kv/range', rest);
    yield kvs;
    rest.key = more ? btoa(`${atob(kvs[kvs.length - 1].key)}\0`) : '';
  }
}

/**
 * Writes the keys that do not exist. A batch that is too large or is refused is split, down to the key that is the cause.
 * @param {Pick<KeyValue, 'key' | 'value' | 'lease'>[]} pairs
 * @param {boolean} [isTrial] Sets a condition that never holds, so that the member only checks the permissions.
 * @returns {Promise<string[]>} What became of each key.
 */
async function restore(pairs, isTrial = false) {
  if (!pairs.length) return [];
  const size = pairs.reduce((size, { key, value = '' }) => size + 3 * key.length + value.length, 0);
  const isSingle = pairs.length === 1;
  if (isSingle || (pairs.length <= BATCH && size <= BATCH_SIZE)) {
    const success = pairs.map(({ key, value, lease }) => ({
      request_txn: {
        compare: [{ key, target: 'MOD', result: isTrial ? 'LESS' : 'EQUAL', mod_revision: 0 }],
        success: [{ request_put: { key, value, lease } }],
        failure: isTrial ? [] : [{ request_range: { key } }],
      },
    }));
    try {
      /** @type {import('./messages').TxnResponse} */
      const { responses = [] } = await call('kv/txn', { success });
      return responses.map(({ response_txn }, at) => {
        // An earlier attempt, whose response was lost, may have restored the key.
        const found = response_txn?.responses?.[0].response_range?.kvs?.[0];
        const isBack = found && found.value === pairs[at].value && found.lease === pairs[at].lease;
        return response_txn?.succeeded || isBack ? RESTORED : 'skipped (written again since)';
      });
    } catch (error) {
      // Beyond the member's limits; a lease that has expired; a lease that also has keys of other users.
      if (!(error instanceof Refusal && [3, 5, 7].includes(error.code ?? 0))) throw error;
      if (isSingle)
        return [error.isForbidden ? DENIED : `skipped (${error.code === 5 ? 'lease expired' : error.message})`];
    }
  }
  const half = pairs.length >> 1;
  return [...(await restore(pairs.slice(0, half), isTrial)), ...(await restore(pairs.slice(half), isTrial))];
}
