// Shows the screen that the address names, and keeps it up to date.

import { call, loadSession, Refusal, session, userName } from './api.js';
import { clients } from './clients.js';
import { cluster } from './cluster.js';
import { commandLine } from './command.js';
import { h, patch } from './dom.js';
import { key } from './key.js';
import { keys } from './keys.js';
import { lease, leases } from './leases.js';
import { locks } from './locks.js';
import { log } from './log.js';
import { settings } from './settings.js';
import { signIn } from './signin.js';
import { slow } from './slow.js';
import { tenants } from './tenants.js';
import { address, id, place as placeOf } from './text.js';
import { top } from './top.js';
import { users } from './users.js';

/** @typedef {import('./messages').Place} Place */

/** @type {Record<string, import('./messages').Screen>} */
const SCREENS = { cluster, tenants, keys, key, log, top, slow, clients, leases, lease, locks, users, settings };

/** The screens with an entry of their own, and those that belong to it. */
const ENTRIES = {
  cluster: 'Cluster',
  keys: 'Keys',
  log: 'Log',
  top: 'Top',
  slow: 'Slow',
  clients: 'Clients',
  leases: 'Leases',
  locks: 'Locks',
  users: 'Users',
  settings: 'Settings',
};
const BELONGS = /** @type {Record<string, string>} */ ({ tenants: 'cluster', key: 'keys', lease: 'leases' });

/** The entries for users without the role root. The others cover all keys. */
const OPEN_ENTRIES = ['cluster', 'keys'];

/** The shortest time between two loads of a screen, in milliseconds. */
const PAUSE = 300;

/** How often a screen with a `version` checks it, in milliseconds. */
const POLL = 1000;

/** The time until a screen that failed is loaded again, in seconds. */
const RETRY = 3;

const NO_LEADER = 'This member has no leader. What it shows may be out of date.';
const CUT_OFF = 'This replica is cut off, or its cluster has no leader. What it shows may be out of date.';
const DAMAGED = 'An alarm reports that the data of this member may be corrupt. What it shows may be wrong.';

/**
 * Why the member's data cannot be trusted; empty if it can. An alarm for member 0 means that members differ, and that it is
 * not known which one is damaged.
 * @param {{ header?: { member_id?: string }, leader?: string, errors?: string[] }} status
 */
function doubt({ header, leader, errors = [] }) {
  const alarm = new RegExp(`^memberID:(0|${header?.member_id}) alarm:(CORRUPT|REPAIR_BLOCKED)`);
  if (errors.some((error) => alarm.test(error))) return DAMAGED;
  return leader ? '' : session.is_replica ? CUT_OFF : NO_LEADER;
}

const element = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const main = element('main');

let visit = new AbortController();

/** Shows the place in the address, until the next visit. */
function open() {
  visit.abort();
  visit = new AbortController();
  const place = placeOf(location.hash);
  if (!Object.hasOwn(SCREENS, place.screen)) place.screen = '';
  setLoading(true);
  frame(place);
  keepShowing(place, visit.signal);
}

/** Without a screen in the address, root begins at the cluster and other users at their keys. @param {Place} place */
const screenOf = ({ screen }) => screen || (session.isRoot ? 'cluster' : 'keys');

/** @param {boolean} isLoading */
function setLoading(isLoading) {
  element('loading').hidden = !isLoading;
  main.ariaBusy = String(isLoading);
}

/**
 * Draws the header and the footer.
 * @param {Place} place
 */
function frame(place) {
  const screen = SCREENS[screenOf(place)];
  // A cluster has no name. The page's own address may be that of a tunnel or a proxy.
  const host = session.client_urls[0]?.replace(/^\w+:\/\//, '') ?? location.host;
  document.title = `${screen.title(place)} · ${host} · Cairn`;
  const where = session.clusterId ? [h('b', {}, host), h('small', {}, `Cluster ${id(session.clusterId)}`)] : [];
  patch(element('where'), h('div', { id: 'where' }, ...where));
  const here = BELONGS[place.screen] ?? screenOf(place);
  const entries = Object.entries(ENTRIES).filter(([name]) => session.isRoot || OPEN_ENTRIES.includes(name));
  const links = entries.map(([name, title]) =>
    h('a', { href: address(name), 'aria-current': name === here && 'page' }, title),
  );
  patch(element('screens'), h('nav', { id: 'screens', 'aria-label': 'Screens' }, ...links));
  const signOut = () => {
    Object.assign(session, { user: '', token: '', isRoot: false });
    main.replaceChildren();
    open();
  };
  const switchUser = () => signIn().then(open, () => {});
  const [title, onclick] = session.user ? ['Sign out', signOut] : ['Switch user', switchUser];
  const label = session.user || `${session.certificate} (certificate)`;
  const user = userName() ? [h('span', {}, label), h('button', { type: 'button', onclick }, title)] : [];
  patch(element('user'), h('div', { id: 'user' }, ...user));
  // Before the first response, a command could not be bound to the cluster.
  const words = session.clusterId && screen.command?.(place);
  const command = words ? commandLine(words) : [];
  const footer = h(
    'footer',
    { id: 'terminal', class: 'command' },
    command.length > 0 && h('span', {}, 'In a terminal'),
    ...command,
  );
  patch(element('terminal'), footer);
}

/**
 * Loads a screen again and again: at its interval, when its version changes, and on request. A hidden tab sends no requests.
 * @param {Place} place
 * @param {AbortSignal} signal
 */
async function keepShowing(place, signal) {
  const screen = () => SCREENS[screenOf(place)];
  let isNew = true;
  let wake = () => {};
  let isDue = false;
  const again = () => {
    isDue = true;
    wake();
  };
  signal.addEventListener('abort', again);
  document.addEventListener('visibilitychange', again, { signal });
  addEventListener('refresh', again, { signal });
  const versionOf = async () =>
    screen()
      .version?.(place, signal)
      .catch(() => undefined);
  while (!signal.aborted) {
    isDue = false;
    /** @type {string | undefined} */
    let version;
    let interval = RETRY;
    let lacksLeader = false;
    try {
      // The version is read first, so that no change after the load is missed.
      const [status] = await Promise.all([call('maintenance/status', {}, signal), loadSession(place.at, signal)]);
      interval = screen().every(place);
      if (isNew) frame(place);
      version = await versionOf();
      // Without a leader the screen takes seconds to load, or fails. The notice of an earlier failure stays meanwhile.
      lacksLeader = !status.leader;
      if (lacksLeader && !signal.aborted && !main.classList.contains('stale'))
        element('notice').textContent = doubt(status);
      const content = await screen().show(place, signal);
      if (signal.aborted) return;
      show(content, isNew);
      isNew = false;
      element('notice').textContent = doubt(status);
    } catch (error) {
      if (signal.aborted) return;
      const isUnavailable = isTimeout(error) || (error instanceof Refusal && [4, 14].includes(error.code ?? 0));
      if (lacksLeader && isUnavailable) stall('This screen needs a leader, and none is reachable. Retrying.', isNew);
      else fail(error, isNew);
      // A user who closed the sign-in dialog is not asked again.
      interval = error instanceof Refusal && error.code === 16 ? Number.POSITIVE_INFINITY : Math.min(interval, RETRY);
    }
    setLoading(false);
    frame(place);
    await sleep(PAUSE);
    const next = Date.now() + interval * 1000;
    while (!signal.aborted && (document.hidden || (!isDue && Date.now() < next))) {
      const { promise, resolve } = /** @type {PromiseWithResolvers<void>} */ (Promise.withResolvers());
      wake = resolve;
      const timer = document.hidden ? undefined : setTimeout(resolve, POLL);
      await promise;
      clearTimeout(timer);
      if (version !== undefined && !isDue && !document.hidden && version !== (await versionOf())) isDue = true;
    }
  }
}

/** @param {unknown} error */
const isTimeout = (error) => error instanceof DOMException && ['TimeoutError', 'AbortError'].includes(error.name);

/** @param {number} milliseconds */
const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/**
 * @param {import('./messages').Child[]} content
 * @param {boolean} isNew
 */
function show(content, isNew) {
  const fresh = h('main', { id: 'main' }, ...content);
  patch(main, fresh);
  main.classList.remove('stale');
  const title = main.querySelector('h1');
  title?.setAttribute('tabindex', '-1');
  // Readers begin at the top of a new screen, unless they are typing.
  if (isNew && !(document.activeElement instanceof HTMLInputElement) && hasMoved) title?.focus();
}

/** Whether this is not the first screen. */
let hasMoved = false;

/**
 * Explains why a screen could not be loaded.
 * @param {unknown} error
 * @param {boolean} isNew Whether the screen has shown nothing yet.
 */
function fail(error, isNew) {
  if (!(error instanceof Refusal)) {
    // Each browser has its own message for a lost connection.
    const isLost = isTimeout(error) || (error instanceof TypeError && /fetch|network|load/i.test(error.message));
    if (!isLost) console.error(error);
    stall(isLost ? `${location.host} does not respond. Retrying.` : `Internal error in the console: ${error}`, isNew);
    return;
  }
  if (error.isForbidden) {
    const readable = h('a', { href: address('keys') }, 'the keys that you may read');
    const words = [`The user ${userName()} lacks the permission for this screen. You can browse `, readable, '.'];
    show([h('h1', {}, 'Permission denied'), h('p', {}, ...words)], isNew);
    return;
  }
  if (error.code === 16) {
    show([h('h1', {}, 'Not signed in'), h('p', {}, h('button', { type: 'button', onclick: open }, 'Sign in'))], isNew);
    return;
  }
  stall(`Request failed: ${error.message}. Retrying.`, isNew);
}

/**
 * Keeps the content, and marks it as out of date.
 * @param {string} words
 * @param {boolean} isNew
 */
function stall(words, isNew) {
  element('notice').textContent = isNew ? words : `${words} The data below is out of date.`;
  main.classList.add('stale');
  if (isNew) main.replaceChildren();
}

session.signIn = signIn;
element('skip').onclick = () => main.querySelector('h1')?.focus();
addEventListener('hashchange', ({ isTrusted }) => {
  hasMoved = true;
  // A field keeps its text while it has the focus. That is right only if typing has changed the address.
  if (isTrusted) /** @type {HTMLElement | null} */ (main.querySelector('input:focus'))?.blur();
  scrollTo(0, 0);
  open();
});
addEventListener('keydown', (event) => {
  const isTyping = event.target instanceof HTMLInputElement || event.target instanceof HTMLTextAreaElement;
  if (event.key !== '/' || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const search = [...main.querySelectorAll('input')].at(-1);
  if (search) {
    event.preventDefault();
    search.select();
  }
});
open();
