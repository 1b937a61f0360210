// The dialog in which keys are changed. While it holds a draft, nothing closes it or leaves the page without a question.

import { Refusal } from './api.js';
import { button, h } from './dom.js';
import { name } from './text.js';

/** @typedef {import('./messages').Child} Child */

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById('edit'));

let hasDraft = () => false;

export const isOpen = () => dialog.open;

/**
 * Shows one step of a change.
 * @param {string} verb
 * @param {string} key
 * @param {...Child} content
 */
export function open(verb, key, ...content) {
  const title = h('h2', { id: 'edit-title', tabindex: -1 }, `${verb} `, h('span', { class: 'key' }, name(key)));
  dialog.replaceChildren(h('div', {}, title, ...content));
  if (!dialog.open) dialog.showModal();
  // Not on a button, so that a repeated key press confirms nothing.
  title.focus();
}

/**
 * Protects a draft through all steps, until the dialog closes.
 * @param {() => boolean} isChanged
 */
export function protect(isChanged) {
  hasDraft = isChanged;
}

/** Closes the dialog without a question. */
export function close() {
  hasDraft = () => false;
  dialog.close();
  dialog.replaceChildren();
}

/** Closes the dialog, after a question if it is protected. */
export function leave() {
  if (!hasDraft() || confirm('Discard your unsaved changes?')) close();
  else if (!dialog.open) dialog.showModal();
}

// A page cannot always keep Escape from closing a dialog, so the dialog is opened again instead.
dialog.onclose = () => dialog.open || leave();
// The second click of a double click would land on a button of the next step.
dialog.addEventListener('click', (event) => event.detail > 1 && event.stopPropagation(), { capture: true });
addEventListener('hashchange', leave);
addEventListener('beforeunload', (event) => hasDraft() && event.preventDefault());

/**
 * The buttons of a step, after Cancel.
 * @param {...Child} others
 */
export const buttons = (...others) => h('div', { class: 'buttons' }, button('Cancel', leave), ...others);

/** A place for an error message. */
export const alertLine = (text = '') => h('p', { role: 'alert', class: 'bad' }, text);

/** @param {unknown} error */
export const reason = (error) => (error instanceof Refusal ? error.message : 'the member did not respond');

/**
 * What the error of a write means.
 * @param {unknown} error
 */
export function explain(error) {
  // Invalid argument, not found, permission denied, resource exhausted, out of range, unauthenticated.
  if (error instanceof Refusal && [3, 5, 7, 8, 11, 16].includes(error.code ?? 0))
    return `Nothing was written: ${error.message}.`;
  return `The outcome is unknown (${reason(error)}). Check the history before you try again.`;
}
