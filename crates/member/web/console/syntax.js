// Colours for JSON and YAML. They are guessed line by line, so that unfinished text has them too.

import { h } from './dom.js';

/** @typedef {'json' | 'yaml' | 'text'} Language */

/** Longer texts have no colours, because each key press would be slow. */
export const MAX_COLOURED = 50_000;

const JSON_TOKEN = /("(?:[^"\\]|\\.)*"?)(\s*:)?|-?\b\d[\d.e+-]*|\b(?:true|false|null)\b/gi;

/** The indentation with the dashes of lists, a field with its colon, and the rest. */
const YAML_LINE = /^(\s*(?:- +)*)(?:("[^"]*"|'[^']*'|[^\s#"'[{][^#]*?)(:(?:\s+|$)))?(.*)$/s;

/** A value, and the comment after it. */
const YAML_VALUE = /^((?:"(?:[^"\\]|\\.)*"|'[^']*')?.*?)((?:^|\s)#.*)?$/s;

/**
 * The language that a value is probably meant to have. `[section]` and `{{ template }}` are not JSON.
 * @param {string} key
 * @param {string} text
 * @returns {Language}
 */
export function languageOf(key, text) {
  if (/\.ya?ml$/i.test(key)) return 'yaml';
  if (/\.json$/i.test(key) || /^\s*(\{(?!\{)|\[\s*([[{"'\d\]-]|true|false|null|$))/.test(text)) return 'json';
  return /^(---$|- |[\w"'./-]+:( |$))/m.test(text) ? 'yaml' : 'text';
}

/**
 * A text as one element for each line. Together they contain exactly that text.
 * @param {string} text
 * @param {Language} language
 */
export function coloured(text, language) {
  const tokens = { json, yaml: yaml(), text: (/** @type {string} */ line) => [line] }[language];
  const lines = text.split('\n');
  const all = new DocumentFragment();
  for (const [at, line] of lines.entries()) {
    all.append(h('span', {}, ...tokens(line), at + 1 < lines.length && '\n'));
  }
  return all;
}

/**
 * @param {'field' | 'string' | 'literal' | 'comment'} kind
 * @param {string} [text]
 */
const token = (kind, text) => text && h('span', { class: kind }, text);

/** @param {string} line */
function json(line) {
  const parts = [];
  let end = 0;
  for (const match of line.matchAll(JSON_TOKEN)) {
    const [whole, string, colon] = match;
    const text = string ?? whole;
    parts.push(line.slice(end, match.index), token(colon ? 'field' : string ? 'string' : 'literal', text));
    end = match.index + text.length;
  }
  return [...parts, line.slice(end)];
}

function yaml() {
  // After `|` or `>`, lines that are indented further than this are text.
  let block = Number.POSITIVE_INFINITY;
  return (/** @type {string} */ line) => {
    const depth = line.search(/\S/);
    if (depth < 0 || depth > block) return [token('string', line)];
    const [, indent = '', field, colon, rest = ''] = YAML_LINE.exec(line) ?? [];
    const [, value = '', comment] = YAML_VALUE.exec(rest) ?? [];
    block = Number.POSITIVE_INFINITY;
    if (/^[|>][\d+-]*\s*$/.test(value)) block = field ? indent.length : depth;
    const isLiteral = /^(-?\d+(\.\d+)?|true|false|null|~)\s*$/.test(value);
    const values = /^[[{]/.test(value) ? json(value) : [token(isLiteral ? 'literal' : 'string', value)];
    return [indent, token('field', field), colon, ...values, token('comment', comment)];
  };
}
