// Undoes a deletion that the user has just made. It uses plain reads and writes, and so needs no further permissions.

import { call, Refusal, session } from './api.js';
import { alertLine, leave, open, protect, reason } from './dialog.js';
import { button, h, refresh } from './dom.js';
import { undoCommand } from './log.js';
import { count, counted } from './text.js';

/** @typedef {import('./messages').KeyValue} KeyValue */

/** The most keys in one read, and the most keys and characters in one transaction. */
const PAGE = 200;
const BATCH = 50;
const BATCH_SIZE = 500_000;

const RESTORED = 'restored';

/**
 * @param {import('./messages').KeyRange} range
 * @param {string} revision Of the deletion.
 * @param {number} keys
 */
export async function offerUndo({ start, end }, revision, keys) {
  const state = h('p', { role: 'status' }, `Deleted ${counted(keys, 'key')} at revision ${count(revision)}.`);
  const hint = h('div', {}, h('p', {}, 'Undo restores the keys with their leases, until the history is compacted.'));
  const failure = alertLine();
  const range = { key: btoa(start), range_end: btoa(end) };
  /** The part that is not restored yet. */
  const rest = { ...range, revision: Number(revision) - 1, limit: PAGE };
  const outcomes = new Map([[RESTORED, 0]]);
  const undo = async () => {
    submit.disabled = true;
    failure.textContent = '';
    try {
      while (rest.key) {
        /** @type {import('./messages').RangeResponse} */
        const { kvs = [], more } = await call('kv/range', rest);
        for (const outcome of await restore(kvs)) outcomes.set(outcome, (outcomes.get(outcome) ?? 0) + 1);
        state.textContent = [...outcomes].map(([outcome, keys]) => `${counted(keys, 'key')} ${outcome}.`).join(' ');
        rest.key = more ? btoa(`${atob(kvs[kvs.length - 1].key)}\0`) : '';
      }
      hint.remove();
      submit.remove();
    } catch (error) {
      failure.textContent = `The undo is incomplete: ${reason(error)}.`;
      submit.disabled = false;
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
 * Writes the keys that do not exist. A batch that is too large or is refused is split, down to the key that is the cause.
 * @param {KeyValue[]} pairs
 * @returns {Promise<string[]>} What became of each key.
 */
async function restore(pairs) {
  const size = pairs.reduce((size, { key, value = '' }) => size + 2 * key.length + value.length, 0);
  const isSingle = pairs.length <= 1;
  if (isSingle || (pairs.length <= BATCH && size <= BATCH_SIZE)) {
    const success = pairs.map(({ key, value, lease }) => ({
      request_txn: {
        compare: [{ key, target: 'MOD', mod_revision: 0 }],
        success: [{ request_put: { key, value, lease } }],
      },
    }));
    try {
      /** @type {{ responses?: { response_txn: { succeeded?: boolean } }[] }} */
      const { responses = [] } = await call('kv/txn', { success });
      return responses.map(({ response_txn }) => (response_txn.succeeded ? RESTORED : 'skipped (written again since)'));
    } catch (error) {
      // Beyond the member's limits; a lease that has expired; a lease that also has keys of other users.
      if (!(error instanceof Refusal && [3, 5, 7].includes(error.code ?? 0))) throw error;
      if (isSingle) return [`skipped (${error.code === 5 ? 'lease expired' : error.message})`];
    }
  }
  const half = pairs.length >> 1;
  return [...(await restore(pairs.slice(0, half))), ...(await restore(pairs.slice(half)))];
}
