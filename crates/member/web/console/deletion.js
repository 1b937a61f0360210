// Deletes a folder. The user sees its count first, and no key that was created after that count is deleted.

import { call } from './api.js';
import { confirm } from './confirm.js';
import { h } from './dom.js';
import { count, counted, name, prefixEnd } from './text.js';
import { offerUndo, undoWarning } from './undo.js';

/** The folders and keys that the dialog names. */
const EXAMPLES = 8;

/** @param {string} prefix */
export const removeFolder = (prefix) => confirm('Delete folder', prefix, () => plan(prefix));

/**
 * @param {string} prefix
 * @returns {Promise<import('./messages').Plan>}
 */
async function plan(prefix) {
  /** @type {import('./messages').Folder} */
  const folder = await call('inspect/browse', { prefix: btoa(prefix), limit: EXAMPLES, count_locks: true });
  const { header, keys, locks, entries = [] } = folder;
  if (!keys) return { content: [h('p', {}, 'The folder has no keys.')] };
  if (locks) {
    const why = 'It cannot be deleted here, because two clients could then hold the same lock.';
    return { content: [h('p', {}, `The folder has ${counted(locks, 'key')} of locks or elections. ${why}`)] };
  }
  const range = { start: prefix, end: prefixEnd(prefix) };
  const all = { key: btoa(range.start), range_end: btoa(range.end) };
  // Changed values do not count: in a registry they change all the time.
  const compare = [{ ...all, target: 'CREATE', result: 'LESS', create_revision: Number(header.revision) + 1 }];
  const lines = entries.map((one) => name(atob(one.name)) + (one.is_key ? '' : `…  (${counted(one.keys, 'key')})`));
  const rest = entries.reduce((rest, one) => rest - Number(one.keys), Number(keys));
  if (rest > 0) lines.push(`and ${count(rest)} more`);
  const warning = await undoWarning(range);
  return {
    content: [
      h('p', {}, 'This deletes ', h('b', {}, counted(keys, 'key')), ': all that begin with this prefix.'),
      h('pre', { tabindex: 0 }, lines.join('\n')),
      warning,
    ],
    action: {
      title: `Delete ${counted(keys, 'key')}`,
      isDangerous: true,
      footnote: 'The next step offers an undo, which needs free space below the quota.',
      // Queues and sessions lose keys all the time.
      mayShrink: true,
      unlisted: warning?.textContent,
      write: () => call('kv/txn', { compare, success: [{ request_delete_range: all }] }),
      done: (response) => offerUndo(range, response),
    },
  };
}
