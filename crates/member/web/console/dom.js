// Elements of the page. Whatever a key or a value says becomes text, never markup.

import { address, count, dateTime, duration, name, typedBytes } from './text.js';

/** @typedef {import('./messages').Child} Child */

const LISTENERS = /** @type {const} */ (['onclick', 'oninput', 'onsubmit', 'onpointermove', 'onpointerleave']);

/**
 * An element with attributes, listeners and children.
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {Record<string, unknown>} [attributes]
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[Name]}
 */
export function h(name, attributes = {}, ...children) {
  return fill(document.createElement(name), attributes, children);
}

/**
 * The same for pictures.
 * @param {string} name
 * @param {Record<string, unknown>} [attributes]
 * @param {...Child} children
 */
export function svg(name, attributes = {}, ...children) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', name), attributes, children);
}

/**
 * @template {Element} Kind
 * @param {Kind} element
 * @param {Record<string, unknown>} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') Object.assign(element, { [name]: value });
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? '' : String(value));
  }
  element.append(...children.filter((child) => child !== false && child !== null && child !== undefined));
  return element;
}

/**
 * Makes an element show what another one does, by as few changes as it takes: focus, selection and scrolling stay.
 * @param {Element} old
 * @param {Element} fresh
 */
export function patch(old, fresh) {
  for (const { name } of [...old.attributes]) {
    // Whether a part is unfolded is the reader's choice.
    if (!fresh.hasAttribute(name) && name !== 'open') old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old instanceof HTMLElement && fresh instanceof HTMLElement) {
    for (const name of LISTENERS) old[name] = /** @type {null} */ (fresh[name]);
  }
  if (old instanceof HTMLInputElement && fresh instanceof HTMLInputElement && old !== document.activeElement) {
    old.value = fresh.value;
  }
  const before = [...old.childNodes];
  const after = [...fresh.childNodes];
  if (fresh.firstElementChild?.hasAttribute('data-id')) {
    patchById(old, [...fresh.children]);
    return;
  }
  for (const [at, node] of after.entries()) {
    const there = before[at];
    if (!there) old.append(node);
    else if (there.nodeName !== node.nodeName) there.replaceWith(node);
    else if (there instanceof Element && node instanceof Element) patch(there, node);
    else if (there.nodeValue !== node.nodeValue) {
      there.nodeValue = node.nodeValue;
      // Highlights what a screen reader announces.
      old.closest('[role=status]')?.animate([{ backgroundColor: 'Highlight' }, {}], 1200);
    }
  }
  for (const node of before.slice(after.length)) node.remove();
}

/**
 * The same for a list whose items have IDs and keep their order: an item stays the same element when others appear before it.
 * @param {Element} list
 * @param {Element[]} items
 */
function patchById(list, items) {
  const idOf = (/** @type {Element} */ item) => item.getAttribute('data-id');
  const wanted = new Set(items.map(idOf));
  for (const item of [...list.children]) if (!wanted.has(idOf(item))) item.remove();
  for (const [at, item] of items.entries()) {
    const there = list.children.item(at);
    if (there && idOf(there) === idOf(item)) patch(there, item);
    else list.insertBefore(item, there);
  }
  while (list.childNodes.length > items.length) list.lastChild?.remove();
}

/** Loads the current screen again. */
export const refresh = () => void dispatchEvent(new Event('refresh'));

/**
 * @param {string} title
 * @param {() => void} onclick
 * @param {'primary' | 'danger'} [kind]
 */
export const button = (title, onclick, kind) => h('button', { type: 'button', class: kind, onclick }, title);

/** The attributes of a field whose text the browser must not correct. */
export const VERBATIM = { autocapitalize: 'none', autocomplete: 'off', autocorrect: 'off', spellcheck: 'false' };

/** The pause in typing after which a search begins, in milliseconds. */
const TYPING = 200;

/** @type {number | undefined} */
let typing;

addEventListener('hashchange', () => clearTimeout(typing));

/**
 * Search fields that change the address while the user types.
 * @param {[label: string, bytes: string][]} fields
 * @param {(values: string[]) => string} addressOf
 */
export function searchForm(fields, addressOf) {
  const oninput = (/** @type {Event} */ event) => {
    const inputs = [.../** @type {Element} */ (event.currentTarget).querySelectorAll('input')];
    clearTimeout(typing);
    typing = setTimeout(() => {
      // One step in the browser's history, however much is typed.
      history.replaceState(null, '', addressOf(inputs.map(({ value }) => typedBytes(value))));
      dispatchEvent(new HashChangeEvent('hashchange'));
    }, TYPING);
  };
  const plain = { ...VERBATIM, type: 'search' };
  const labels = fields.map(([label, bytes]) => h('label', {}, label, h('input', { ...plain, value: name(bytes) })));
  const onsubmit = (/** @type {Event} */ event) => event.preventDefault();
  return h('form', { class: 'search', role: 'search', oninput, onsubmit }, ...labels);
}

/**
 * Links to the folders of a prefix. They end with a slash or, where there is none, with a colon.
 * @param {string} prefix
 * @param {boolean} isKey Whether the part after the last folder is left out.
 */
export function crumbs(prefix, isKey) {
  const steps = prefix.match(isKey ? /\/*[^/]+\/+|[^/:]+:/gy : /\/*[^/]+\/+|[^/:]+:|.+/gsy) ?? [];
  const links = steps.map((step, index) => {
    const folder = steps.slice(0, index + 1).join('');
    return h(
      'a',
      { href: address('keys', folder), 'aria-current': !isKey && folder === prefix && 'location' },
      name(step),
    );
  });
  return h(
    'nav',
    { class: 'crumbs', 'aria-label': 'Folders' },
    h('a', { href: address('keys') }, 'All keys'),
    ...links,
  );
}

const ICONS = { folder: 'M1.5 3h4.5l1.5 2h7v8h-13z', key: 'M3.5 1.5h6l3 3v10h-9zM6 8h4M6 11h4' };

/**
 * The link to a folder or key in the listing of a prefix.
 * @param {string} prefix
 * @param {{ name?: string, is_key?: boolean }} part
 * @param {Record<string, string>} [set] The settings with which a folder opens.
 */
export function partLink(prefix, part, set) {
  const key = atob(part.name ?? '');
  const kind = part.is_key ? 'key' : 'folder';
  const label = name(key.slice(prefix.lastIndexOf('/') + 1) || key) + (part.is_key || /[/:]$/.test(key) ? '' : '…');
  const icon = svg(
    'svg',
    { class: 'icon', viewBox: '0 0 16 16', 'aria-hidden': 'true' },
    svg('path', { d: ICONS[kind] }),
  );
  return h('a', { class: kind, href: part.is_key ? address('key', key) : address('keys', key, set) }, icon, label);
}

/**
 * A table. A column is a title, and a class for its cells; a cell is its content.
 * @param {string} label
 * @param {[title: string, kind?: string][]} columns
 * @param {Child[][]} rows
 * @param {string[]} [ids] With these, a row keeps its focus and its selection while others come and go.
 */
export function table(label, columns, rows, ids = []) {
  const heads = columns.map(([title, kind]) => h('th', { scope: 'col', class: kind }, title));
  const body = rows.map((cells, row) =>
    h('tr', { 'data-id': ids[row] }, ...cells.map((cell, at) => h('td', { class: columns[at]?.[1] }, cell))),
  );
  return h('table', { 'aria-label': label }, h('thead', {}, h('tr', {}, ...heads)), h('tbody', {}, ...body));
}

/** The most keys that a dialog lists. */
const LISTED = 1000;

/** The names of keys, a line each. @param {string[]} keys */
export function keyList(keys) {
  const rest = keys.length > LISTED ? [`and ${count(keys.length - LISTED)} more`] : [];
  return h('pre', { tabindex: 0 }, [...keys.slice(0, LISTED).map(name), ...rest].join('\n'));
}

/**
 * How long ago something was; the exact time shows under the pointer.
 * @param {string | number | undefined} seconds Since 1970; 0 if it is not known.
 */
export function ago(seconds = 0) {
  if (!Number(seconds)) return h('span', { class: 'faint' }, 'unknown');
  const date = new Date(Number(seconds) * 1000);
  const passed = Date.now() / 1000 - Number(seconds);
  const words = passed < 2 ? 'now' : `${duration(passed)} ago`;
  return h('time', { datetime: date.toISOString(), title: dateTime(String(seconds)) }, words);
}

/**
 * A bar that shows a share.
 * @param {number} part From 0 to 1.
 * @param {string} [kind]
 */
export function bar(part, kind) {
  const width = Math.min(100, Math.max(0, part * 100)) || 0;
  const picture = { class: 'bar', viewBox: '0 0 100 4', preserveAspectRatio: 'none', 'aria-hidden': 'true' };
  return svg(
    'svg',
    picture,
    svg('rect', { width: 100, height: 4 }),
    svg('rect', { width, height: 4, class: kind ?? 'part' }),
  );
}

/**
 * A placeholder for content that is missing or not permitted.
 * @param {string} title
 * @param {...Child} words
 */
export const empty = (title, ...words) => h('div', { class: 'empty' }, h('h2', {}, title), h('p', {}, ...words));
