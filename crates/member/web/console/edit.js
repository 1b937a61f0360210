// Creates, edits, deletes or restores one key. The user reviews a diff and confirms it, and the write happens only if the key
// still has the value and the lease that the diff was made from.

import { call, session } from './api.js';
import { confirm } from './confirm.js';
import { alertLine, buttons, open, protect } from './dialog.js';
import { diffView } from './diff.js';
import { button, h, VERBATIM } from './dom.js';
import { editor } from './editor.js';
import { FORMATS } from './formats.js';
import { address, count, decode, duration, encode, id, name, prefixEnd, typedBytes, typedSeconds } from './text.js';
import { offerUndo, undoWarning } from './undo.js';

/** @typedef {import('./messages').Version} Version */
/** @typedef {import('./messages').Plan} Plan */

/** Returns versions as the user sees them. @typedef {(versions: Version[]) => Promise<string[]>} TextsOf */

/**
 * A write to one key.
 * @typedef {object} Change
 * @property {string} title Of its button.
 * @property {() => object | Promise<object>} operation
 * @property {string[]} texts The values before and after it, as the user sees them.
 * @property {boolean} [isSame]
 * @property {boolean} [isDangerous]
 * @property {import('./messages').Child} [note]
 * @property {string} [warning]
 * @property {(response: import('./messages').TxnResponse) => void} [done]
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
    const typed = typedSeconds(ttlField.value);
    const TTL = typed && Math.max(typed, session.min_ttl);
    const put = { key: btoa(key()), value: btoa(encode(draft.text())) };
    const plan = async () => {
      const current = await read(atob(put.key));
      if (!current.deleted) return { content: [h('p', {}, 'The key already exists.')] };
      const warning = draft.warning();
      return planOf(atob(put.key), current, {
        title: warning ? 'Create anyway' : 'Create',
        // If the write fails, the lease has no keys and expires.
        operation: async () => ({ request_put: { ...put, lease: TTL && (await call('lease/grant', { TTL })).ID } }),
        texts: ['', draft.text()],
        note: TTL > 0 && h('p', {}, `The key is deleted after ${duration(TTL)}, unless a client renews its lease.`),
        warning,
        done: () => location.assign(address('key', atob(put.key))),
      });
    };
    confirm('Create', key(), plan, show);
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
  const plan = async () => {
    const current = await read(key);
    const before = textOf(current);
    const after = draft.text();
    // JSON is often stored on one line, in which a change cannot be found.
    const [old, fresh] = [before, after].map((text) => FORMATS.json.write(encode(text)));
    const put = { key: btoa(key), value: btoa(encode(after)), ignore_lease: !current.deleted };
    const overtaken = current.deleted
      ? 'The key was deleted since you opened the editor. Saving creates it again, without a TTL.'
      : 'The value has changed since you opened the editor. Saving overwrites that change.';
    const isOvertaken = current.deleted || before !== textOf(opened);
    const warning = `${isOvertaken ? overtaken : ''} ${draft.warning()}`.trim();
    return planOf(key, current, {
      title: warning ? 'Save anyway' : 'Save',
      operation: () => ({ request_put: put }),
      texts: old && fresh && old !== fresh ? [old, fresh] : [before, after],
      isSame: !current.deleted && before === after,
      warning,
    });
  };
  const show = () => {
    open('Edit', key, draft.element, buttons(button('Review', () => confirm('Save', key, plan, show), 'primary')));
    draft.focus();
  };
  protect(() => draft.text() !== textOf(opened));
  show();
}

/**
 * @param {string} key
 * @param {TextsOf} textsOf
 */
export function remove(key, textsOf) {
  const range = { start: key, end: `${key}\0` };
  confirm('Delete', key, async () => {
    const current = await read(key);
    if (current.deleted) return { content: [h('p', {}, 'The key no longer exists.')] };
    const { isRoot } = session;
    return planOf(key, current, {
      title: 'Delete',
      isDangerous: true,
      operation: () => ({ request_delete_range: { key: btoa(key) } }),
      texts: await textsOf([current, MISSING]),
      note:
        (await undoWarning(range)) ??
        (isRoot && h('p', {}, 'You can restore the key from its history until that is compacted.')),
      // Only root sees the history of a deleted key.
      done: isRoot ? undefined : (response) => offerUndo(range, response),
    });
  });
}

/**
 * Writes an old version again, with its lease if that still exists.
 * @param {string} key
 * @param {Version} old
 * @param {TextsOf} textsOf
 */
export function restore(key, old, textsOf) {
  confirm('Restore', key, async () => {
    const current = await read(key);
    const hasExpired = old.lease && Number((await call('lease/timetolive', { ID: old.lease })).TTL) < 0;
    const lease = hasExpired ? undefined : old.lease;
    const attachment = lease
      ? `The key gets lease ${id(lease)} again.`
      : current.lease && `The key is detached from lease ${id(current.lease)}.`;
    return planOf(key, current, {
      title: hasExpired ? 'Restore without the lease' : 'Restore',
      operation: () => ({ request_put: { key: btoa(key), value: old.value, lease } }),
      texts: await textsOf([current, old]),
      isSame: !current.deleted && (current.value ?? '') === (old.value ?? ''),
      note: h('p', {}, `This writes the value of revision ${count(old.revision)} as a new version. `, attachment),
      warning: hasExpired ? `Lease ${id(old.lease)} has expired. Without it, the key will never expire.` : '',
    });
  });
}

/**
 * The current version of a key, with its value.
 * @param {string} key
 * @returns {Promise<Version>}
 */
async function read(key) {
  /** @type {import('./messages').RangeResponse} */
  const { header, kvs: [pair] = [] } = await call('kv/range', { key: btoa(key) });
  return pair ? { ...pair, revision: pair.mod_revision, readAt: header?.revision } : MISSING;
}

/**
 * @param {string} key
 * @param {Version} current
 * @param {Change} change
 * @returns {Plan}
 */
function planOf(key, current, { title, operation, texts, isSame = false, isDangerous, note, warning, done }) {
  const condition = current.deleted ? 'does not exist' : 'still has this value';
  const write = async () => {
    // A heartbeat writes the same value again. A key that does not exist has revision 0.
    const now = await read(key);
    const isEqual = now.deleted === current.deleted && now.value === current.value && now.lease === current.lease;
    const compare = [{ key: btoa(key), target: 'MOD', mod_revision: (isEqual ? now : current).revision }];
    return call('kv/txn', { compare, success: [await operation()] });
  };
  return {
    content: [
      diffView(texts[0], texts[1], isSame),
      warning && h('p', { role: 'alert', class: 'warning' }, warning),
      note,
    ],
    action: {
      title,
      isDangerous: isDangerous || Boolean(warning),
      footnote: `The write happens only if the key ${condition}.`,
      write,
      done,
    },
  };
}

/** What stands in place of the buttons, if the member allows no changes. */
export const readOnly = () =>
  h('span', { class: 'faint' }, 'Read-only. To edit, start the member with ', h('code', {}, '--enable-console-writes'));
