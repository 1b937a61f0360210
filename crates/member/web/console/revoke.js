// Revokes a lease, after listing the keys that this deletes.

import { call, session } from './api.js';
import { alertLine, buttons, close, explain, open, reason } from './dialog.js';
import { button, h, refresh } from './dom.js';
import { count, counted, id, name } from './text.js';

/** The most keys that the dialog lists. */
const KEYS = 1000;

/**
 * @param {string} ID
 * @param {string} [owner] A sentence about the client that uses the lease.
 */
export const revokeButton = (ID, owner = '') =>
  session.writes && session.isRoot && button('Revoke', () => review(ID, owner));

/**
 * One step: lists the keys, or revokes the lease if it still has the confirmed ones.
 * @param {string} ID
 * @param {string} owner
 * @param {string[]} [confirmed]
 */
async function review(ID, owner, confirmed) {
  const show = (/** @type {import('./messages').Child[]} */ ...content) => open('Revoke lease', id(ID), ...content);
  const state = h('p', { role: 'status' }, 'Reading its keys…');
  show(state, buttons());
  const fail = (/** @type {string} */ textContent) => state.replaceWith(Object.assign(alertLine(), { textContent }));
  /** @type {import('./messages').Lease | undefined} */
  const lease = await call('lease/timetolive', { ID, keys: true }).catch((error) =>
    fail(`Its keys could not be read: ${reason(error)}.`),
  );
  if (!lease || !state.isConnected) return;
  if (Number(lease.TTL) < 0) return fail('The lease has already expired or been revoked.');
  const keys = (lease.keys ?? []).map((key) => atob(key)).sort();
  if (JSON.stringify(keys) === JSON.stringify(confirmed)) {
    state.textContent = 'Revoking…';
    await call('lease/revoke', { ID }).then(
      () => state.isConnected && close(),
      (error) => fail(explain(error)),
    );
    return refresh();
  }
  const lines = keys.slice(0, KEYS).map(name);
  if (keys.length > KEYS) lines.push(`and ${count(keys.length - KEYS)} more`);
  show(
    confirmed && h('p', { role: 'alert', class: 'bad' }, 'Nothing was revoked: the keys of the lease have changed.'),
    h('p', {}, `${owner} Revoking the lease deletes `, h('b', {}, counted(keys.length, 'key')), '.'),
    keys.length > 0 && h('pre', { tabindex: 0 }, lines.join('\n')),
    h(
      'p',
      { class: 'warning' },
      'Stop its client first. The locks pass to the next waiters, even if that client still runs.',
    ),
    h('p', { class: 'faint' }, `Cluster ${id(session.clusterId)}. A revocation cannot be undone.`),
    buttons(button('Revoke', () => review(ID, owner, keys), 'danger')),
  );
}
