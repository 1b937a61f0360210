// The memory budgets of the members, and the clients that wait for them or were refused.

import { h, table } from './dom.js';
import { count, size, visible } from './text.js';

/** The most clients that are listed. */
const CLIENTS = 10;

/** @param {import('./messages').MemberReport[]} reports */
export function budgets(reports) {
  const members = reports.flatMap(({ name, overview }) => (overview?.budget ? [{ name, ...overview.budget }] : []));
  const rows = members.map((member) => [
    h('span', {}, member.name, member.mode !== 'enforce' && h('span', { class: 'faint' }, ` (${member.mode})`)),
    member.limit ? size(member.limit) : 'none',
    size(member.capacity),
    size(member.reserved),
    count(member.waiting),
    count(member.delayed),
    count(member.refused),
    count(member.canceled),
  ]);
  const requests = (/** @type {import('./messages').BudgetClient} */ { waiting = '0', refused = '0' }) =>
    Number(waiting) + Number(refused);
  const clients = members
    .flatMap(({ name, clients = [] }) => clients.map((client) => ({ name, ...client })))
    .toSorted((one, other) => requests(other) - requests(one))
    .slice(0, CLIENTS)
    .map(({ name, address = '', user, waiting, refused }) => [
      h('span', { class: 'key' }, visible(user ? `${address} (user ${user})` : address)),
      name,
      count(waiting),
      count(refused),
    ]);
  return h(
    'details',
    { class: 'budget', open: clients.length > 0 },
    h('summary', {}, 'Memory budget'),
    table(
      'Memory budget',
      [
        ['Member'],
        ['Memory limit', 'number wide'],
        ['Budget', 'number'],
        ['Reserved', 'number'],
        ['Waiting', 'number'],
        ['Delayed', 'number wide'],
        ['Refused', 'number wide'],
        ['Canceled', 'number wide'],
      ],
      rows,
    ),
    h(
      'p',
      { class: 'faint' },
      clients.length
        ? 'These clients wait now, or were refused in the last ten minutes:'
        : 'No request waits, and none was refused in the last ten minutes.',
    ),
    clients.length > 0 &&
      table(
        'Clients over the budget',
        [['Client', 'name'], ['On'], ['Waiting', 'number'], ['Refused', 'number']],
        clients,
      ),
  );
}
