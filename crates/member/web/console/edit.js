// Creates, edits, deletes or restores one key. The user reviews a diff and confirms it, and the write happens only if the key is
// still at the revision that the diff was made from.

import { call, session } from './api.js';
import { alertLine, buttons, close, explain, open, protect } from './dialog.js';
import { diffView } from './diff.js';
import { button, h, refresh, VERBATIM } from './dom.js';
import { editor } from './editor.js';
import { FORMATS } from './formats.js';
import { address, count, decode, duration, encode, id, name, prefixEnd, typedBytes, typedSeconds } from './text.js';
import { offerUndo } from './undo.js';

/** @typedef {import('./messages').Version} Version */

/**
 * A write that awaits confirmation.
 * @typedef {object} Change
 * @property {string} verb
 * @property {() => object | Promise<object>} operation
 * @property {string[]} texts The values before and after it, as the user sees them.
 * @property {boolean} [isSame]
 * @property {string} [note]
 * @property {string} [warning]
 * @property {() => void} [back] Returns to the editor.
 * @property {(newer: Version) => void} [retry] Reviews the change again, against a version that came in between.
 * @property {(revision: string) => void} [done]
 */

/** @type {Version} */
const MISSING = { revision: '0', deleted: true };

/** @param {string} folder */
export function create(folder) {
  const { editable, isRoot } = session;
  const prefix = editable.length === 1 && editable[0].start !== '\0' ? editable[0].start : folder;
  const keyField = h('input', { ...VERBATIM, value: name(prefix) });
  const ttlField = h('input', { ...VERBATIM, placeholder: '30s, 5m, 12h' });
  // The prefix keeps its bytes, however it is displayed.
  const key = ({ value } = keyField) =>
    value.startsWith(name(prefix)) ? prefix + typedBytes(value.slice(name(prefix).length)) : typedBytes(value);
  const draft = editor(key, '');
  const failure = alertLine();
  const mistake = () => {
    if (!key() || (key() === prefix && prefix.endsWith('/'))) return 'Enter a name for the key.';
    return ttlField.value && !typedSeconds(ttlField.value) ? 'Enter a TTL such as 30s, 5m or 1h30m, or none.' : '';
  };
  const review = () => {
    failure.textContent = mistake();
    if (failure.textContent) return;
    const TTL = typedSeconds(ttlField.value);
    const put = { key: btoa(key()), value: btoa(encode(draft.text())) };
    confirm(key(), MISSING, {
      verb: 'Create',
      // If the write fails, the lease has no keys and expires.
      operation: async () => ({ request_put: { ...put, lease: TTL && (await call('lease/grant', { TTL })).ID } }),
      texts: ['', draft.text()],
      note: TTL ? `The key is deleted after ${duration(TTL)}, unless a client renews its lease.` : '',
      warning: draft.warning(),
      back: show,
      done: () => location.assign(address('key', atob(put.key))),
    });
  };
  const show = () => {
    open(
      'New key',
      '',
      h(
        'div',
        { class: 'fields', oninput: () => failure.replaceChildren() },
        h('label', {}, 'Key', keyField),
        h('label', {}, 'TTL (optional)', ttlField),
      ),
      !isRoot && h('p', { class: 'faint' }, `You may write ${editable.map(describe).join(', ')}`),
      h('div', { class: 'faint' }, 'Value'),
      draft.element,
      failure,
      buttons(button('Review', review, 'primary')),
    );
    keyField.focus();
    keyField.selectionStart = keyField.value.length;
  };
  protect(() => key() !== prefix || ttlField.value !== '' || draft.text() !== '');
  show();
}

/** @param {import('./messages').KeyRange} range */
function describe({ start, end }) {
  if (end === `${start}\0`) return name(start);
  if (end === prefixEnd(start)) return `${name(start)}…`;
  if (end !== '\0') return `from ${name(start)} to before ${name(end)}`;
  return start === '\0' ? 'all keys' : `from ${name(start)} on`;
}

/**
 * @param {string} key
 * @param {Version} opened
 */
export function edit(key, opened) {
  const textOf = (/** @type {Version} */ { value = '' }) => decode(atob(value)) ?? name(atob(value));
  const draft = editor(() => key, textOf(opened));
  const review = (/** @type {Version} */ current) => {
    const before = textOf(current);
    const after = draft.text();
    // JSON is often stored on one line, in which a change cannot be found.
    const [old, fresh] = [before, after].map((text) => FORMATS.json.write(encode(text)));
    const put = { key: btoa(key), value: btoa(encode(after)), ignore_lease: !current.deleted };
    confirm(key, current, {
      verb: 'Save',
      operation: () => ({ request_put: put }),
      texts: old && fresh && old !== fresh ? [old, fresh] : [before, after],
      isSame: before === after,
      note: current.deleted ? 'The key was deleted. Saving creates it again, without a TTL.' : '',
      warning: draft.warning(),
      back: () => show(current),
      retry: review,
    });
  };
  const show = (/** @type {Version} */ current) => {
    open('Edit', key, draft.element, buttons(button('Review', () => review(current), 'primary')));
    draft.focus();
  };
  protect(() => draft.text() !== textOf(opened));
  show(opened);
}

/**
 * @param {string} key
 * @param {Version} current
 * @param {string} text The current value as the user sees it.
 */
export function remove(key, current, text) {
  const range = { start: key, end: `${key}\0` };
  const { isRoot } = session;
  confirm(key, current, {
    verb: 'Delete',
    operation: () => ({ request_delete_range: { key: btoa(key) } }),
    texts: [text, ''],
    note: isRoot ? 'You can restore the key from its history until that is compacted.' : '',
    // Only root sees the history of a deleted key.
    done: isRoot ? undefined : (revision) => offerUndo(range, revision, 1),
  });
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
    ? `The key gets lease ${id(old.lease)} again. If that lease has expired, nothing is written.`
    : current.lease && `The key is detached from lease ${id(current.lease)}.`;
  confirm(key, current, {
    verb: 'Restore',
    operation: () => ({ request_put: { key: btoa(key), value: old.value, lease: old.lease } }),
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
function confirm(key, current, { verb, operation, texts, isSame = false, note, warning, back, retry, done }) {
  const failure = alertLine();
  const conflict = (/** @type {import('./messages').KeyValue | undefined} */ pair) => {
    const why = current.deleted ? 'already exists' : 'has changed since you opened this dialog';
    failure.textContent = `Nothing was written: the key ${why}.`;
    const newer = pair ? { ...pair, revision: pair.mod_revision } : MISSING;
    if (retry) submit.replaceWith(button('Compare with the current value', () => retry(newer), 'primary'));
  };
  const write = async () => {
    submit.disabled = true;
    // A key that does not exist has revision 0.
    const compare = [{ key: btoa(key), target: 'MOD', mod_revision: current.deleted ? 0 : current.revision }];
    try {
      const request = { compare, success: [await operation()], failure: [{ request_range: { key: btoa(key) } }] };
      const { succeeded, header, responses } = await call('kv/txn', request);
      if (!succeeded) conflict(responses[0].response_range.kvs?.[0]);
      // Otherwise the user has moved on, and the dialog may hold another draft.
      else if (submit.isConnected) {
        close();
        done?.(header.revision);
      }
    } catch (error) {
      failure.textContent = explain(error);
    }
    refresh();
  };
  const submit = button(warning ? `${verb} anyway` : verb, write, warning || verb === 'Delete' ? 'danger' : 'primary');
  const condition = current.deleted ? 'does not exist' : `is still at revision ${count(current.revision)}`;
  open(
    verb,
    key,
    diffView(texts[0], texts[1], isSame),
    warning && h('p', { role: 'alert', class: 'warning' }, warning),
    note && h('p', {}, note),
    h('p', { class: 'faint' }, `Cluster ${id(session.clusterId)}. The write happens only if the key ${condition}.`),
    failure,
    buttons(back && button('Back', back), submit),
  );
}

/** What stands in place of the buttons, if the member allows no changes. */
export const readOnly = () =>
  h('span', { class: 'faint' }, 'Read-only. To edit, start the member with ', h('code', {}, '--enable-console-writes'));
