// The settings that are in force on each member and replica, differences first.

import { call } from './api.js';
import { h, table } from './dom.js';
import { address, counted, visible } from './text.js';

/** @typedef {import('./messages').Setting} Setting */

/** @param {Setting} setting */
const isDefault = ({ default_value = '', values }) => values.every(({ value = '' }) => value === default_value);

/** @type {import('./messages').Screen} */
export const settings = {
  title: () => 'Settings',
  every: () => 10,
  command: ({ set }) => ({ words: ['cairn', 'settings', ...(set.has('all') ? ['--all'] : [])] }),
  show: async ({ set }, signal) => {
    /** @type {import('./messages').Settings} */
    const { settings = [], processes, missing = [] } = await call('inspect/settings', { whole_cluster: true }, signal);
    const all = set.has('all');
    const differing = settings.filter(({ differs }) => differs);
    const others = settings.filter((setting) => !setting.differs && (all || !isDefault(setting)));
    const choice = (/** @type {string} */ title, /** @type {boolean} */ isAll) =>
      h(
        'a',
        { href: address('settings', '', { all: isAll ? '1' : '' }), 'aria-current': isAll === all && 'true' },
        title,
      );
    const verdict = differing.length ? counted(differing.length, 'difference') : 'no differences';
    /** @type {[string, string?][]} */
    const columns = [['Setting'], ['On'], ['Value', 'name']];
    return [
      h('h1', {}, 'Settings'),
      h('p', { class: 'lead' }, `Compared ${processes.map(visible).join(', ')}: ${verdict}.`),
      h('div', { class: 'choice' }, choice('Not the default', false), choice('All', true)),
      missing.length > 0 &&
        h('div', { class: 'warning' }, ...missing.map((one) => h('div', {}, `Not included: ${visible(one)}.`))),
      table(
        'Settings',
        columns,
        [...differing, ...others].flatMap((setting) => rows(setting, processes.length)),
      ),
      h('p', { class: 'faint' }, 'Names and URLs are not compared. Secrets are shown as ***.'),
    ];
  },
};

/**
 * A row for each value.
 * @param {Setting} setting
 * @param {number} all The number of processes.
 */
function rows({ name, default_value = '', values, differs }, all) {
  const title = h('span', {}, h('code', {}, `--${name}`), differs && h('b', { class: 'bad' }, ' differs'));
  return values.map(({ value = '', processes }, at) => [
    at ? '' : title,
    processes.length === all ? 'all' : processes.map(visible).join(', '),
    h(
      'span',
      {},
      value ? h('span', { class: 'key' }, visible(value)) : 'not set',
      value === default_value && h('span', { class: 'faint' }, ' (default)'),
    ),
  ]);
}
