// Locks and elections: who holds them, and who waits.

import { call, session } from './api.js';
import { ago, empty, h, table } from './dom.js';
import { FORMATS } from './formats.js';
import { client, unknownAuthors } from './log.js';
import { revokeButton } from './revoke.js';
import { address, duration, id, name, visible } from './text.js';

/** @type {import('./messages').Screen} */
export const locks = {
  title: () => 'Locks and elections',
  every: () => 2,
  command: () => ({ words: ['cairn', 'locks'] }),
  show: async (_place, signal) => {
    /** @type {import('./messages').Locks} */
    const { locks = [], more, unreachable = [] } = await call('inspect/locks', { limit: 100 }, signal);
    const title = h('h1', {}, 'Locks and elections');
    if (!locks.length)
      return [title, empty('No locks are held', 'Acquire one with ', h('code', {}, 'cairn lock maintenance'))];
    const rows = locks.flatMap(({ name: lock = '', waiters = [], acquired_time }) =>
      waiters.map(({ key, lease = '0', ttl = '0', value, time, author }, place) => [
        place ? '' : h('b', { class: 'key' }, name(atob(lock))),
        h('a', { class: !place && 'leader', href: address('key', atob(key)) }, place ? `waiting (${place})` : 'holder'),
        h('span', { class: !author && 'faint', title: visible(author?.user_agent ?? '') }, client(author)),
        !place && acquired_time ? ago(acquired_time) : h('span', {}, !place && time && 'requested ', ago(time)),
        preview(value),
        h('a', { class: 'key', href: address('lease', id(lease)) }, id(lease)),
        Number(ttl) < 0 ? 'unknown' : duration(Number(ttl)),
        revokeButton(lease, client(author)),
      ]),
    );
    const list = table(
      'Locks and elections',
      [
        ['Name', 'name'],
        ['State', 'word'],
        ['Client'],
        ['Since'],
        ['Value'],
        ['Lease'],
        ['Expires in', 'number wide'],
        ['', 'number'],
      ],
      rows,
      locks.flatMap(({ waiters = [] }) => waiters.map(({ key }) => key)),
    );
    const flag = h('code', { class: 'word' }, '--enable-console-writes');
    return [
      title,
      h('div', { class: 'locks' }, list),
      !session.writes && h('p', { class: 'faint' }, 'Read-only. To revoke a lease, start the member with ', flag),
      ...unknownAuthors(unreachable),
      more && h('p', { class: 'faint' }, 'Only the first 100 locks are listed.'),
    ];
  },
};

/** @param {string | undefined} value */
function preview(value = '') {
  return FORMATS.text.write(atob(value))?.slice(0, 100) ?? '(binary)';
}
