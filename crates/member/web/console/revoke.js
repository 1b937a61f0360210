// Revokes a lease, after listing the keys that this deletes and the locks that it releases.

import { call, session } from './api.js';
import { confirm } from './confirm.js';
import { button, h, keyList } from './dom.js';
import { counted, id, isLockKey, name, prefixEnd } from './text.js';

/** The most locks of a lease that the dialog describes. Each is a request. */
const LOCKS = 20;

const STOP_FIRST = 'Stop its client first. The locks pass to the next waiters, even if that client still runs.';

/**
 * @param {string} ID
 * @param {string} [client] The client that uses the lease.
 */
export const revokeButton = (ID, client = 'A client') =>
  session.writes && session.isRoot && button('Revoke', () => confirm('Revoke lease', id(ID), () => plan(ID, client)));

/**
 * @param {string} ID
 * @param {string} client
 * @returns {Promise<import('./messages').Plan>}
 */
async function plan(ID, client) {
  /** @type {import('./messages').Lease} */
  const lease = await call('lease/timetolive', { ID, keys: true });
  if (Number(lease.TTL) < 0) return { content: [h('p', {}, 'The lease has already expired or been revoked.')] };
  const keys = (lease.keys ?? []).map((key) => atob(key)).sort();
  const locks = keys.filter((key) => isLockKey(key, ID)).slice(0, LOCKS);
  return {
    content: [
      ...(await Promise.all(locks.map((key) => lockState(key, client)))),
      h('p', {}, 'Revoking the lease deletes ', h('b', {}, counted(keys.length, 'key')), '.'),
      keys.length > 0 && keyList(keys),
      h('p', { class: 'warning' }, STOP_FIRST),
    ],
    action: {
      title: 'Revoke',
      isDangerous: true,
      footnote: 'A revocation cannot be undone.',
      unlisted: keys,
      // A revocation cannot have a condition.
      write: async () => ({ ...(await call('lease/revoke', { ID })), succeeded: true }),
    },
  };
}

/**
 * Whether a key holds its lock or waits for it. The oldest key below the lock's name holds it.
 * @param {string} key
 * @param {string} client
 */
async function lockState(key, client) {
  const lock = key.slice(0, key.lastIndexOf('/'));
  const range = { key: btoa(`${lock}/`), range_end: btoa(prefixEnd(`${lock}/`)) };
  const oldest = { sort_target: 'CREATE', sort_order: 'ASCEND', limit: 1, keys_only: true };
  /** @type {import('./messages').RangeResponse} */
  const { kvs } = await call('kv/range', { ...range, ...oldest });
  const state = h('b', {}, kvs?.[0].key === btoa(key) ? 'holds' : 'waits for');
  return h('p', {}, `${client} `, state, ` ${name(lock)} with this lease.`);
}
