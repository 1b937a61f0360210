// The formats in which a value can be shown, the most readable first.

import { decode, isPrintable } from './text.js';

/** @type {Record<string, { title: string, write: (value: string) => string | null }>} */
export const FORMATS = {
  json: { title: 'JSON', write: json },
  text: { title: 'Text', write: text },
  bytes: { title: 'Hex', write: dump },
};

/**
 * The names of the formats that fit a value, the most readable one first.
 * @param {string} value
 */
export const fitting = (value) =>
  Object.keys(FORMATS).filter((format) => format === 'bytes' || FORMATS[format].write(value) !== null);

/** @param {string} value */
function text(value) {
  const text = decode(value);
  return text !== null && isPrintable(text) ? text : null;
}

/**
 * JSON with line breaks. Numbers stay as they are written, also those that this language would round.
 * @param {string} value
 */
function json(value) {
  const text = decode(value);
  if (!text || !/^\s*[[{]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const line = () => `\n${'  '.repeat(depth)}`;
  const written = text.replace(/\s*("[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[^\s"])\s*/g, (_, token) => {
    if (token === '{' || token === '[') {
      depth++;
      return token + line();
    }
    if (token === '}' || token === ']') {
      depth--;
      return line() + token;
    }
    if (token === ',') return token + line();
    return token === ':' ? ': ' : token.replace(/^([[{])\s+/, '$1');
  });
  return written;
}

/**
 * A hex dump.
 * @param {string} value
 */
function dump(value) {
  const lines = [];
  for (let at = 0; at < value.length; at += 16) {
    const part = value.slice(at, at + 16);
    const numbers = Array.from(part, (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0')).join(' ');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${numbers.padEnd(48)} ${part.replace(/[^ -~]/g, '.')}`);
  }
  return lines.join('\n');
}
