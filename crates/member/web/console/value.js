// The value on a key's screen: its formats, its diff, and the buttons that change it. The member renders Kubernetes objects.

import { call, mayEdit, session } from './api.js';
import { diffView } from './diff.js';
import { button, h, refresh } from './dom.js';
import { edit, readOnly, remove, restore } from './edit.js';
import { hasMixedLineEndings } from './editor.js';
import { FORMATS, fitting } from './formats.js';
import { coloured, languageOf, MAX_COLOURED } from './syntax.js';
import { address, count, isLockKey, place, size } from './text.js';

/** @typedef {import('./messages').Place} Place */
/** @typedef {import('./messages').Version} Version */
/** @typedef {import('./messages').Rendered} Rendered */
/** @typedef {{ current: Version, shown: Version, previous?: Version }} Versions */

/** This many characters of a value are shown at first. */
const LONG = 100_000;

/** The key whose secrets the user has asked to see. It is not in the address, so that a shared link reveals nothing. */
let revealed = '';

addEventListener('hashchange', () => {
  const { screen, at } = place(location.hash);
  if (screen !== 'key' || at !== revealed) revealed = '';
});

/** @param {Version | undefined} version */
const bytesOf = (version) => atob(version?.value ?? '');

/**
 * @param {Place} place
 * @param {Versions} versions
 * @param {AbortSignal} signal
 */
export async function valueSection(place, versions, signal) {
  const { at, set } = place;
  const { shown, previous } = versions;
  const wanted = set.get('as') ?? '';
  // Of a deletion, only the removed lines can be shown.
  const isDiff = shown.deleted || (wanted === 'diff' && previous !== undefined);
  const rendered = await render(place, shown, isDiff ? previous : undefined, signal);
  const isMasked = rendered.has_secrets === true && revealed !== at;
  const formats = [...(rendered.yaml ? ['yaml'] : []), ...(isMasked || shown.deleted ? [] : fitting(bytesOf(shown)))];
  const format = isDiff ? 'diff' : formats.includes(wanted) ? wanted : formats[0];
  const link = (/** @type {Record<string, string>} */ more) =>
    address('key', at, { ...Object.fromEntries(set), ...more });
  const tab = (/** @type {string} */ as, /** @type {string} */ title) =>
    h('a', { href: link({ as }), 'aria-current': as === format && 'true' }, title);
  const toggleSecrets = () => {
    revealed = isMasked ? at : '';
    refresh();
  };
  const text = isDiff ? '' : ((format === 'yaml' ? rendered.yaml : FORMATS[format].write(bytesOf(shown))) ?? '');
  const isCut = !set.has('all') && text.length > LONG;
  const language = format === 'yaml' || format === 'json' ? format : languageOf(at, text);
  const hasColours = format !== 'bytes' && text.length <= MAX_COLOURED;
  const content = text && hasColours ? coloured(text, language) : text || '(empty)';
  const [before, after] = isDiff ? comparable([previous, shown], [rendered.previous_yaml, rendered.yaml]) : [];
  return h(
    'section',
    { 'aria-label': 'Value' },
    h(
      'div',
      { class: 'choice' },
      set.has('rev') && h('b', {}, `At revision ${count(shown.revision)}`),
      ...formats.map((name) => tab(name, name === 'yaml' ? 'YAML' : FORMATS[name].title)),
      previous && tab('diff', `Changes since revision ${count(previous.revision)}`),
      set.has('rev') && h('a', { href: address('key', at) }, 'Newest'),
      h(
        'span',
        { class: 'buttons' },
        rendered.has_secrets && button(isMasked ? 'Show secrets' : 'Hide secrets', toggleSecrets),
        ...actions(place, versions, isMasked),
      ),
    ),
    isDiff
      ? diffView(before, after, !shown.deleted && !previous?.deleted && shown.value === previous?.value)
      : h('pre', { tabindex: 0 }, isCut ? text.slice(0, LONG) : content),
    isCut &&
      h(
        'p',
        {},
        'The value is truncated. ',
        h('a', { href: link({ all: 'yes' }) }, `Show all ${size(bytesOf(shown).length)}`),
      ),
    rendered.yaml &&
      (isDiff || format === 'yaml') &&
      h(
        'a',
        { href: link({ managed: set.has('managed') ? '' : 'yes' }) },
        `${set.has('managed') ? 'Hide' : 'Show'} managed fields`,
      ),
  );
}

/**
 * A version, and optionally the one before it, as YAML. Empty if neither is a Kubernetes object.
 * @param {Place} place
 * @param {Version} version
 * @param {Version | undefined} previous
 * @param {AbortSignal} [signal]
 * @returns {Promise<Rendered>}
 */
async function render({ at, set }, version, previous, signal) {
  const mayBeObject = (/** @type {string} */ bytes) => /^\0?k8s|"apiVersion"|Secret/.test(bytes);
  if (![version, previous].map(bytesOf).some(mayBeObject)) return {};
  const options = { show_secrets: revealed === at, show_managed_fields: set.has('managed') };
  const revision = version.readAt ?? version.revision;
  const request = { key: btoa(at), revision, with_previous: previous !== undefined, ...options };
  return call('inspect/render', request, signal);
}

/**
 * Versions as texts: their YAML if they have one, otherwise in the most readable format that fits all of them.
 * @param {(Version | undefined)[]} versions
 * @param {(string | undefined)[]} yamls
 */
function comparable(versions, yamls) {
  const values = versions.map((version, index) => (yamls[index] ? '' : bytesOf(version)));
  const fits = (/** @type {string} */ format) =>
    values.every((value) => !value || FORMATS[format].write(value) !== null);
  const { write } = FORMATS[Object.keys(FORMATS).find(fits) ?? 'bytes'];
  return values.map((value, index) => yamls[index]?.trimEnd() || (value && write(value)) || '');
}

/**
 * The buttons that change the key.
 * @param {Place} place
 * @param {Versions} versions
 * @param {boolean} isMasked
 */
function actions(place, { current, shown, previous }, isMasked) {
  const { at } = place;
  if (!session.writes) return [readOnly()];
  if (!mayEdit(at, `${at}\0`)) return [];
  const source = shown.deleted ? previous : shown;
  // Deleting or restoring such a key could give a lock two holders.
  if ([current, source].some((version) => version?.lease && isLockKey(at, version.lease)))
    return [h('span', { class: 'faint' }, 'Keys of locks and elections cannot be changed here.')];
  /** @type {import('./edit.js').TextsOf} */
  const textsOf = async (all) =>
    comparable(all, await Promise.all(all.map(async (version) => (await render(place, version, undefined)).yaml)));
  if (!source || source.deleted) return [];
  if (source.revision !== current.revision) {
    const title = shown.deleted ? 'Restore the deleted value' : 'Restore this version';
    return [button(title, () => restore(at, source, textsOf))];
  }
  const bytes = bytesOf(shown);
  const isText = !isMasked && FORMATS.text.write(bytes) !== null;
  const obstacle = hasMixedLineEndings(bytes) && h('span', { class: 'faint' }, 'Mixed line endings cannot be edited.');
  return [
    isText && (obstacle || button('Edit', () => edit(at, shown), 'primary')),
    button('Delete', () => remove(at, textsOf)),
  ];
}
