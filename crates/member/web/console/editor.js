// The editor of a value: a transparent text field over a coloured copy of its text. The copy is never read, so colours cannot
// change a byte.

import { button, h, VERBATIM } from './dom.js';
import { FORMATS } from './formats.js';
import { coloured, languageOf, MAX_COLOURED } from './syntax.js';
import { encode } from './text.js';

const TITLES = { json: 'JSON', yaml: 'YAML', text: 'Text' };

/**
 * A text field turns every line ending into LF. The editor turns them back, which is exact if they are all alike.
 * @param {string} text
 */
const lineEnding = (text) => /\r\n?/.exec(text)?.[0] ?? '\n';

/** @param {string} text */
export const hasMixedLineEndings = (text) => text.replace(/\r\n?|\n/g, lineEnding(text)) !== text;

/**
 * @param {() => string} key
 * @param {string} original
 */
export function editor(key, original) {
  const field = h('textarea', { 'aria-label': 'Value', ...VERBATIM });
  const copy = h('div', { class: 'copy', 'aria-hidden': 'true' });
  const layers = h('div', { class: 'layers' }, copy, field);
  const state = h('span');
  const wasJson = languageOf(key(), original) === 'json' && !jsonError(original);
  const language = () => (wasJson ? 'json' : languageOf(key(), field.value));
  const warning = () => (language() === 'json' ? jsonError(field.value) : '');
  const format = button('Format JSON', () => {
    // A byte-order mark and a last line break stay.
    const [, mark, body = '', end] = /^(\ufeff?)(.*?)(\n?)$/s.exec(field.value) ?? [];
    const text = mark + (FORMATS.json.write(encode(body)) ?? body) + end;
    field.oninput = null;
    field.focus();
    field.select();
    // Ctrl+Z can undo the command, but it is slow for long texts.
    if (text.length < MAX_COLOURED / 5) document.execCommand('insertText', false, text);
    if (field.value !== text) field.value = text;
    field.oninput = paint;
    paint();
  });
  const paint = () => {
    const isPlain = field.value.length > MAX_COLOURED;
    const error = warning();
    layers.classList.toggle('plain', isPlain);
    copy.replaceChildren(isPlain ? '' : coloured(field.value, language()));
    state.textContent = error || TITLES[language()];
    state.className = error ? 'bad' : 'faint';
    format.hidden = language() !== 'json';
    format.disabled = error !== '';
  };
  field.value = original;
  field.setSelectionRange(0, 0);
  field.oninput = paint;
  paint();
  const tools = h('div', { class: 'tools' }, state, format);
  return {
    element: h('div', { class: 'editor' }, h('div', { class: 'scroll' }, layers), tools),
    text: () => field.value.replaceAll('\n', lineEnding(original)),
    focus: () => field.focus({ preventScroll: true }),
    /** Why the text should not be saved; empty if nothing is wrong. */
    warning,
  };
}

/** @param {string} text */
function jsonError(text) {
  try {
    JSON.parse(text.replace(/^\ufeff/, ''));
    return '';
  } catch (error) {
    return `Not valid JSON: ${/** @type {Error} */ (error).message}`;
  }
}
