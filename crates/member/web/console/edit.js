// Edits, deletes or restores one key. The user reviews a diff and confirms it, and the write happens only if the key is still
// at the revision that the diff was made from.

import { call, Refusal, session } from './api.js';
import { diffView } from './diff.js';
import { h, refresh } from './dom.js';
import { FORMATS } from './formats.js';
import { count, decode, encode, id, name } from './text.js';

/** @typedef {import('./messages').Version} Version */

/**
 * A write that awaits confirmation. `texts` are the values before and after it, as the user sees them.
 * @typedef {{ verb: string, operation: object, texts: string[], isSame: boolean, note?: string, back?: () => void }} Change
 */

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById('edit'));

addEventListener('hashchange', () => dialog.close());

/**
 * @param {string} key
 * @param {Version} current
 * @param {string} [draft]
 */
export function edit(key, current, draft) {
  const before = decode(atob(current.value ?? '')) ?? '';
  const editor = h('textarea', { 'aria-label': 'Value', spellcheck: 'false', autocapitalize: 'none', rows: 14 });
  editor.value = draft ?? before;
  const review = () => {
    const after = editor.value;
    // JSON is often stored on one line, in which a change cannot be found.
    const [old, fresh] = [before, after].map((text) => FORMATS.json.write(encode(text)));
    confirm(key, current, {
      verb: 'Save',
      operation: { request_put: { key: btoa(key), value: btoa(encode(after)), ignore_lease: true } },
      texts: old && fresh && old !== fresh ? [old, fresh] : [before, after],
      isSame: before === after,
      note: isJson(before) && !isJson(after) ? 'The current value is JSON, but the new one is not valid JSON.' : '',
      back: () => edit(key, current, after),
    });
  };
  open('Edit', key, editor, buttons(h('button', { type: 'button', class: 'primary', onclick: review }, 'Review')));
  editor.focus();
}

/**
 * @param {string} key
 * @param {Version} current
 * @param {string} text The current value as the user sees it.
 */
export function remove(key, current, text) {
  const operation = { request_delete_range: { key: btoa(key) } };
  const note = 'You can restore the key from its history until that is compacted.';
  confirm(key, current, { verb: 'Delete', operation, texts: [text, ''], isSame: false, note });
}

/**
 * Writes an old version again, with its lease.
 * @param {string} key
 * @param {Version} current
 * @param {Version} old
 * @param {string[]} texts
 */
export function restore(key, current, old, texts) {
  const lease = old.lease
    ? `The key gets lease ${id(old.lease)} again; if that has expired, nothing is written.`
    : current.lease && `The key is detached from lease ${id(current.lease)}.`;
  confirm(key, current, {
    verb: 'Restore',
    operation: { request_put: { key: btoa(key), value: old.value, lease: old.lease } },
    texts,
    isSame: !current.deleted && current.value === old.value,
    note: `This writes the value of revision ${count(old.revision)} as a new version. ${lease ?? ''}`,
  });
}

/**
 * @param {string} key
 * @param {Version} current
 * @param {Change} change
 */
function confirm(key, current, { verb, operation, texts: [before, after], isSame, note, back }) {
  const failure = h('p', { role: 'alert', class: 'bad' });
  const write = async () => {
    button.disabled = true;
    // A key that does not exist has revision 0.
    const compare = [{ key: btoa(key), target: 'MOD', mod_revision: current.deleted ? 0 : current.revision }];
    try {
      const { succeeded } = await call('kv/txn', { compare, success: [operation] });
      if (succeeded) dialog.close();
      else failure.textContent = 'Nothing was written: the key has changed since you opened this dialog.';
    } catch (error) {
      failure.textContent = explain(error);
    }
    refresh();
  };
  const button = h('button', { type: 'button', class: verb === 'Delete' ? 'danger' : 'primary', onclick: write }, verb);
  const condition = current.deleted ? 'still does not exist' : `is still at revision ${count(current.revision)}`;
  open(
    verb,
    key,
    diffView(before, after, isSame),
    note ? h('p', {}, note) : '',
    h('p', { class: 'faint' }, `Cluster ${id(session.clusterId)}. The write happens only if the key ${condition}.`),
    failure,
    buttons(back && h('button', { type: 'button', onclick: back }, 'Back'), button),
  );
}

/** @param {unknown} error */
function explain(error) {
  // Invalid argument, not found, permission denied, resource exhausted, unauthenticated.
  if (error instanceof Refusal && [3, 5, 7, 8, 16].includes(error.code ?? 0))
    return `Nothing was written: ${error.message}.`;
  const reason = error instanceof Refusal ? error.message : 'the member did not respond';
  return `The outcome is unknown (${reason}). Check the key's history before you try again.`;
}

/**
 * @param {string} verb
 * @param {string} key
 * @param {...(Node | string)} content
 */
function open(verb, key, ...content) {
  const title = h('h2', { id: 'edit-title', tabindex: -1 }, `${verb} `, h('span', { class: 'key' }, name(key)));
  dialog.replaceChildren(title, ...content);
  if (!dialog.open) dialog.showModal();
  // Not on a button, so that a repeated key press confirms nothing.
  title.focus();
}

/** @param {...import('./messages').Child} others */
const buttons = (...others) =>
  h('div', { class: 'buttons' }, h('button', { type: 'button', onclick: () => dialog.close() }, 'Cancel'), ...others);

/** @param {string} text */
function isJson(text) {
  try {
    return typeof JSON.parse(text) === 'object';
  } catch {
    return false;
  }
}
