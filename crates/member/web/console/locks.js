// Locks and elections: who holds them, and who waits.

import { call } from './api.js';
import { empty, h, table } from './dom.js';
import { FORMATS } from './formats.js';
import { address, duration, id, name } from './text.js';

/** @type {import('./messages').Screen} */
export const locks = {
  title: () => 'Locks and elections',
  every: () => 2,
  show: async (_place, signal) => {
    /** @type {import('./messages').Locks} */
    const { locks = [], more } = await call('inspect/locks', { limit: 100 }, signal);
    const title = h('h1', {}, 'Locks and elections');
    if (!locks.length)
      return [title, empty('No locks are held', 'Acquire one with ', h('code', {}, 'cairn lock maintenance'))];
    const rows = locks.flatMap(({ name: lock = '', waiters = [] }) =>
      waiters.map((waiter, place) => [
        place ? '' : h('b', { class: 'key' }, name(atob(lock))),
        place ? `waiting (${place})` : h('span', { class: 'leader' }, 'holder'),
        preview(waiter.value),
        waiter.lease ? h('a', { href: address('lease', id(waiter.lease)) }, id(waiter.lease)) : '',
        Number(waiter.ttl ?? 0) < 0 ? 'unknown' : duration(Number(waiter.ttl ?? 0)),
        h('a', { class: 'key', href: address('key', atob(waiter.key)) }, name(atob(waiter.key))),
      ]),
    );
    return [
      title,
      table(
        'Locks and elections',
        [
          ['Name', 'name'],
          ['State', 'word'],
          ['Value', 'wide'],
          ['Lease', 'wide'],
          ['Expires in', 'number'],
          ['Key', 'wide'],
        ],
        rows,
      ),
      more && h('p', { class: 'faint' }, 'Only the first 100 locks are listed.'),
    ];
  },
};

/** @param {string | undefined} value */
function preview(value = '') {
  return FORMATS.text.write(atob(value))?.slice(0, 100) ?? '(binary)';
}
