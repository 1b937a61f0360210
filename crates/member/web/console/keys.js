// The screen for a prefix: its search, its buttons, and one of its listings.

import { mayEdit, session, userName } from './api.js';
import { removeFolder } from './deletion.js';
import { button, crumbs, empty, h, refresh, searchForm } from './dom.js';
import { create, readOnly } from './edit.js';
import { search, values } from './folder.js';
import { sizes } from './sizes.js';
import { quotas } from './tenants.js';
import { address, dateTime, name, prefixEnd } from './text.js';

/** @typedef {import('./messages').Place} Place */

const VIEWS = { '': 'Values', name: 'Sizes and deleted keys', size: 'Largest first', keys: 'Largest single keys' };

/** The seconds between two loads of a view. The others are searches and rankings, which scan the index. */
const LIVE = /** @type {Record<string, number>} */ ({ '': 1, name: 5 });
const SCAN = 30;

/** Only root has a choice. @param {Place} place */
function viewOf({ set }) {
  if (set.get('find')) return 'search';
  return Object.keys(VIEWS).find((view) => session.isRoot && view === set.get('by')) ?? '';
}

/** @type {import('./messages').Screen} */
export const keys = {
  title: ({ at }) => (at ? name(at) : 'Keys'),
  every: (place) => LIVE[viewOf(place)] ?? SCAN,
  command: (place) => {
    const view = viewOf(place);
    const operands = place.at ? [place.at] : [];
    // The command must be able to read the whole prefix.
    const isReadable = session.isRoot || mayEdit(place.at, prefixEnd(place.at));
    if (!view && isReadable) return { words: ['cairn', 'ls', '-l'], operands };
    if (!session.isRoot) return undefined;
    if (view === 'search') return { words: ['cairn', 'find'], operands: [place.set.get('find') ?? '', ...operands] };
    return { words: ['cairn', 'du', ...(view === 'keys' ? ['--largest'] : ['--depth', '1', '--all'])], operands };
  },
  show: async (place, signal) => {
    const { at, set } = place;
    const view = viewOf(place);
    const listing = await list(place, view, signal);
    const form = searchForm(
      [
        ['Prefix', at],
        ['Name contains', set.get('find') ?? ''],
      ],
      ([prefix, find]) => address('keys', prefix, { find }),
    );
    // Beside a search, the button would seem to delete only the matches. /prod would include /prod-eu/.
    const isFolder = /[^a-z\d\x80-\xff]$/i.test(at) && view !== 'search' && Boolean(listing?.keys);
    const buttons = h(
      'div',
      { class: 'buttons' },
      !session.writes && readOnly(),
      isFolder && mayEdit(at, prefixEnd(at)) && button('Delete folder', () => removeFolder(at)),
      session.editable.length > 0 && button('New key', () => create(at), 'primary'),
    );
    const head = [
      h('div', { class: 'title' }, h('h1', {}, 'Keys'), buttons),
      form,
      crumbs(at, false),
      !(view in LIVE) && age(),
    ];
    if (!listing) return [...head, nothing(at, view)];
    const hasViews = session.isRoot && view !== 'search';
    return [
      ...head,
      h('p', { class: 'lead' }, listing.summary, hasViews && choices(at, view)),
      ...(hasViews ? await quotas(listing.inner, signal) : []),
      ...listing.content,
    ];
  },
};

/** Says when a search or ranking was made. */
function age() {
  const words = `As of ${dateTime(String(Math.floor(Date.now() / 1000)))}, and updated every ${SCAN} s. `;
  return h('p', { class: 'faint' }, words, button('Update now', refresh));
}

/**
 * @param {Place} place
 * @param {string} view
 * @param {AbortSignal} signal
 */
async function list(place, view, signal) {
  if (view === 'search') return search(place, signal);
  if (view) return sizes(place, view, signal);
  const listing = await values(place, signal);
  // In place of an empty folder, root sees the deleted keys that it can restore.
  return listing || !session.isRoot ? listing : sizes(place, 'name', signal);
}

/**
 * @param {string} at
 * @param {string} view
 */
function choices(at, view) {
  const links = Object.entries(VIEWS).map(([by, title]) =>
    h('a', { href: address('keys', at, { by }), 'aria-current': by === view && 'true' }, title),
  );
  return h('span', { class: 'choice' }, ...links, h('a', { href: address('log', at) }, 'Recent changes'));
}

/**
 * @param {string} at
 * @param {string} view
 */
function nothing(at, view) {
  if (view === 'search') return empty('No key matches', 'Only existing keys are searched, and only their names.');
  if (!session.isRoot) return empty('No keys to show', `Only the keys that ${userName()} may read are listed.`);
  if (at) return empty('No key has this prefix', 'Prefixes are case-sensitive.');
  const way = session.writes ? h('b', {}, 'New key') : h('code', {}, 'cairn put greeting hello');
  return empty('There are no keys yet', 'Create one with ', way);
}
