// Deletes a folder. The user sees its count first, and no key that was created after that count is deleted.

import { call, session } from './api.js';
import { alertLine, buttons, explain, isOpen, open, reason } from './dialog.js';
import { button, h, refresh } from './dom.js';
import { count, counted, id, name, prefixEnd } from './text.js';
import { offerUndo } from './undo.js';

/** The folders and keys that the dialog names. */
const EXAMPLES = 8;

/** @param {string} prefix */
export async function removeFolder(prefix) {
  const state = h('p', { role: 'status' }, 'Counting its keys…');
  open('Delete folder', prefix, state, buttons());
  try {
    /** @type {import('./messages').Folder} */
    const folder = await call('inspect/browse', { prefix: btoa(prefix), limit: EXAMPLES, count_locks: true });
    if (!folder.keys) state.textContent = 'The folder has no keys.';
    else if (folder.locks)
      state.textContent = `The folder has ${counted(folder.locks, 'key')} of locks or elections. It cannot be deleted here, because two clients could then hold the same lock.`;
    else if (state.isConnected) confirm(prefix, folder);
  } catch (error) {
    state.textContent = `The keys could not be counted: ${reason(error)}.`;
  }
}

/**
 * @param {string} prefix
 * @param {import('./messages').Folder} folder
 */
function confirm(prefix, { header, keys, entries = [] }) {
  const end = prefixEnd(prefix);
  const range = { key: btoa(prefix), range_end: btoa(end) };
  const failure = alertLine();
  const write = async () => {
    submit.disabled = true;
    // Changed values do not count: in a registry they change all the time.
    const compare = [{ ...range, target: 'CREATE', result: 'LESS', create_revision: Number(header.revision) + 1 }];
    try {
      const response = await call('kv/txn', { compare, success: [{ request_delete_range: range }] });
      const deleted = Number(response.responses?.[0].response_delete_range.deleted ?? 0);
      if (!deleted) {
        failure.textContent = 'Nothing was deleted: the folder has changed since it was counted.';
        submit.replaceWith(button('Count again', () => removeFolder(prefix), 'primary'));
      } else if (submit.isConnected || !isOpen()) {
        // Also after a Cancel that came too late.
        offerUndo({ start: prefix, end }, response.header.revision, deleted);
      }
    } catch (error) {
      failure.textContent = explain(error);
    }
    refresh();
  };
  const submit = button(`Delete ${counted(keys, 'key')}`, write, 'danger');
  const lines = entries.map((one) => name(atob(one.name)) + (one.is_key ? '' : `…  (${counted(one.keys, 'key')})`));
  const rest = entries.reduce((rest, one) => rest - Number(one.keys), Number(keys));
  if (rest > 0) lines.push(`and ${count(rest)} more`);
  open(
    'Delete folder',
    prefix,
    h('p', {}, 'This deletes ', h('b', {}, counted(keys, 'key')), ': all that begin with this prefix.'),
    h('pre', { tabindex: 0 }, lines.join('\n')),
    h('p', { class: 'faint' }, `Cluster ${id(session.clusterId)}. The next step offers an undo.`),
    failure,
    buttons(submit),
  );
}
