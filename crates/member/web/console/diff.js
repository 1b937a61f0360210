// What differs between two texts, line by line.

import { h } from './dom.js';

/** @typedef {[sign: ' ' | '-' | '+' | '…', line: string]} Line */

/** The most pairs of lines that are compared; past it, all that lies between the first and last change is shown as changed. */
const PAIRS = 4_000_000;

/** Unchanged lines that are shown around a change. */
const CONTEXT = 3;

/** @type {Record<Line[0], 'ins' | 'del' | 'span'>} */
const ELEMENTS = { '+': 'ins', '-': 'del', ' ': 'span', '…': 'span' };

/**
 * The diff of two values.
 * @param {string} before
 * @param {string} after
 * @param {boolean} isSame Whether their bytes are equal, which the texts alone do not show.
 */
export function diffView(before, after, isSame) {
  const lines = diff(before, after);
  if (lines.some(([sign]) => sign === '+' || sign === '-')) {
    const view = h('pre', { class: 'diff', tabindex: 0 });
    // One at a time: there may be more lines than a call can have arguments.
    for (const [sign, line] of lines) view.append(h(ELEMENTS[sign], {}, `${sign} ${line}\n`));
    return view;
  }
  const hidden = before ? 'The values differ only in white space or in hidden fields.' : 'The value is empty.';
  return h('p', { class: 'faint' }, isSame ? 'The value is unchanged.' : hidden);
}

/**
 * @param {string} before
 * @param {string} after
 * @returns {Line[]}
 */
function diff(before, after) {
  const [old, fresh] = [before, after].map((text) => (text ? text.split('\n') : []));
  let head = 0;
  while (head < old.length && head < fresh.length && old[head] === fresh[head]) head++;
  let tail = 0;
  const rest = Math.min(old.length, fresh.length) - head;
  while (tail < rest && old[old.length - 1 - tail] === fresh[fresh.length - 1 - tail]) tail++;
  const same = (/** @type {string[]} */ lines) => lines.map((line) => /** @type {Line} */ ([' ', line]));
  const middle = compare(old.slice(head, old.length - tail), fresh.slice(head, fresh.length - tail));
  return shorten([...same(old.slice(0, head)), ...middle, ...same(old.slice(old.length - tail))]);
}

/**
 * By the longest common subsequence.
 * @param {string[]} old
 * @param {string[]} fresh
 * @returns {Line[]}
 */
function compare(old, fresh) {
  const width = fresh.length + 1;
  const isShort = old.length * fresh.length <= PAIRS;
  // How many lines are common from here on.
  const common = new Uint32Array(isShort ? (old.length + 1) * width : 0);
  for (let i = isShort ? old.length - 1 : -1; i >= 0; i--) {
    for (let j = fresh.length - 1; j >= 0; j--) {
      const skipped = Math.max(common[(i + 1) * width + j], common[i * width + j + 1]);
      common[i * width + j] = old[i] === fresh[j] ? common[(i + 1) * width + j + 1] + 1 : skipped;
    }
  }
  /** @type {Line[]} */
  const lines = [];
  let [i, j] = [0, 0];
  while (i < old.length || j < fresh.length) {
    if (isShort && i < old.length && j < fresh.length && old[i] === fresh[j]) {
      lines.push([' ', old[i++]]);
      j++;
    } else if (
      i < old.length &&
      (j === fresh.length || !isShort || common[(i + 1) * width + j] >= common[i * width + j + 1])
    ) {
      lines.push(['-', old[i++]]);
    } else {
      lines.push(['+', fresh[j++]]);
    }
  }
  return lines;
}

/**
 * Leaves out what is far from any change.
 * @param {Line[]} lines
 */
function shorten(lines) {
  const near = new Uint8Array(lines.length);
  for (const [at, [sign]] of lines.entries()) {
    if (sign !== ' ') near.fill(1, Math.max(0, at - CONTEXT), at + CONTEXT + 1);
  }
  return lines.flatMap((line, at) => {
    if (near[at]) return [line];
    return at === 0 || near[at - 1] ? [/** @type {Line} */ (['…', ''])] : [];
  });
}
