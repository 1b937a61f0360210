// How things look to people and to shells. Keys are bytes: here, strings with one character for each byte, as `atob` gives
// them, so that they can be cut and compared.

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/**
 * The text of some bytes; null if they are not UTF-8.
 * @param {string} bytes
 */
export function decode(bytes) {
  try {
    return utf8.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/**
 * The UTF-8 bytes of a text.
 * @param {string} text
 */
export const encode = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join('');

/**
 * Whether a text has no control characters but those of lines and tables.
 * @param {string} text
 */
export const isPrintable = (text) => !/[^\P{Cc}\t\n\r]/u.test(text);

/** @param {string} bytes */
export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  return array;
}

const hex = (/** @type {string} */ byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');

/** A byte as \x00, or a character as \u{200b}. */
const ESCAPE = /\\x([0-9a-f]{2})|\\u\{((?:10|[0-9a-f])?[0-9a-f]{1,4})\}/gi;

/**
 * A key as a person reads it. What cannot be seen, or could turn the text around, is escaped. So is a backslash that
 * would be read as the start of an escape, so that `typedBytes` gives the key back.
 * @param {string} bytes
 */
export function name(bytes) {
  const unambiguous = bytes.replace(ESCAPE, (literal) => `\\x5c${literal.slice(1)}`);
  const text = decode(unambiguous);
  if (text === null) return unambiguous.replace(/[^ -~]/g, (byte) => `\\x${hex(byte)}`);
  return visible(text);
}

/**
 * A text with its control characters escaped.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, (sign) => {
    const code = /** @type {number} */ (sign.codePointAt(0));
    return code < 0x80 ? `\\x${hex(sign)}` : `\\u{${code.toString(16)}}`;
  });
}

/**
 * The bytes that a person has typed, with the escapes that `name` prints.
 * @param {string} typed
 */
export function typedBytes(typed) {
  return encode(typed).replace(ESCAPE, (_, byte, character) =>
    byte
      ? String.fromCharCode(Number.parseInt(byte, 16))
      : encode(String.fromCodePoint(Number.parseInt(character, 16))),
  );
}

/**
 * The seconds in a time such as 90, 30s or 1h30m; 0 if it is none.
 * @param {string} typed
 */
export function typedSeconds(typed) {
  const [, ...parts] =
    /^(?:(\d+) ?d ?)?(?:(\d+) ?h ?)?(?:(\d+) ?m(?:in)? ?)?(?:(\d+) ?s)?$|^(\d+)$/.exec(typed.trim()) ?? [];
  return [86400, 3600, 60, 1, 1].reduce((sum, unit, at) => sum + unit * Number(parts[at] ?? 0), 0);
}

/**
 * Bytes in an address, such as #keys:/registry/pods/.
 * @param {string} bytes
 */
export const toAddress = (bytes) => bytes.replace(/[^\w/.:~@,-]/g, (byte) => `%${hex(byte)}`);

/**
 * What an address names. Its settings are bytes too.
 * @param {string} hash
 * @returns {import('./messages').Place}
 */
export function place(hash) {
  const ascii = hash.replace(/^#/, '').replace(/[^ -~]+/g, encodeURIComponent);
  const [, screen = '', at = '', set = ''] = /^(\w*):?([^?]*)\??(.*)$/.exec(ascii) ?? [];
  const bytesOf = (/** @type {string} */ text) =>
    text.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(Number.parseInt(digits, 16)));
  // URLSearchParams decodes UTF-8, so each byte above 127 is passed as the character of that number.
  const widened = set.replace(/%[89a-f][0-9a-f]/gi, (escaped) => encodeURIComponent(bytesOf(escaped)));
  return { screen, at: bytesOf(at), set: new URLSearchParams(widened) };
}

/**
 * The address of a place. Settings that are empty are left out.
 * @param {string} screen
 * @param {string} [at]
 * @param {Record<string, string | undefined>} [set]
 */
export function address(screen, at = '', set = {}) {
  const given = Object.entries(set).filter(([, value]) => value);
  const query = given.map(([setting, bytes = '']) => `${setting}=${toAddress(bytes)}`).join('&');
  return `#${screen}${at && ':'}${toAddress(at)}${query && '?'}${query}`;
}

/**
 * An argument of a shell's command line; null if no shell can pass it.
 * @param {string} bytes
 */
export function quoted(bytes) {
  if (bytes.includes('\0')) return null;
  if (/^[\w/.:@%+=,-]+$/.test(bytes)) return bytes;
  const text = decode(bytes);
  if (text !== null && name(bytes) === text) return `'${text.replaceAll("'", `'\\''`)}'`;
  return `$'${bytes.replace(/[^ -~]|['\\]/g, (byte) => `\\x${hex(byte)}`)}'`;
}

/**
 * The end of the range of all keys with a prefix.
 * @param {string} prefix
 */
export function prefixEnd(prefix) {
  const start = prefix.replace(/\xff+$/, '');
  return start ? start.slice(0, -1) + String.fromCharCode(start.charCodeAt(start.length - 1) + 1) : '\0';
}

const numbers = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });

/**
 * A number with thousands separators.
 * @param {number | string | undefined} number
 */
export const count = (number = 0) => numbers.format(Number(number));

/**
 * A rate per second.
 * @param {number} rate
 */
export const often = (rate) => (rate > 0 && rate < 9.95 ? rate.toFixed(1) : count(rate));

/**
 * "1 key", "2 keys".
 * @param {number | string | undefined} number
 * @param {string} one
 */
export const counted = (number = 0, one) => `${count(number)} ${one}${Number(number) === 1 ? '' : 's'}`;

/**
 * A size in bytes, rounded to at most three digits.
 * @param {number | string | undefined} bytes
 */
export function size(bytes = 0) {
  let number = Number(bytes);
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  while (number >= 1000 && units.length > 1) {
    number /= 1024;
    units.shift();
  }
  return `${number < 10 && units[0] !== 'B' ? number.toFixed(1) : count(number)} ${units[0]}`;
}

/**
 * A length of time in its two largest units.
 * @param {number} seconds
 */
export function duration(seconds) {
  const whole = Math.max(0, Math.round(seconds));
  const parts = [
    [Math.floor(whole / 86400), 'd'],
    [Math.floor(whole / 3600) % 24, 'h'],
    [Math.floor(whole / 60) % 60, 'min'],
    [whole % 60, 's'],
  ];
  const first = parts.findIndex(([number]) => number);
  if (first < 0) return '0 s';
  const shown = parts.slice(first, first + 2).filter(([number]) => number);
  return shown.map(([number, unit]) => `${number} ${unit}`).join(' ');
}

/**
 * A time with its date and its zone, such as 2026-12-22 14:05:00 UTC+01:00.
 * @param {string | undefined} seconds Since 1970.
 */
export function dateTime(seconds = '0') {
  const east = -new Date(Number(seconds) * 1000).getTimezoneOffset();
  const iso = (/** @type {number} */ seconds) => new Date(seconds * 1000).toISOString();
  const zone = east ? `${east > 0 ? '+' : '-'}${iso(Math.abs(east) * 60).slice(11, 16)}` : '';
  return `${iso(Number(seconds) + east * 60)
    .slice(0, 19)
    .replace('T', ' ')} UTC${zone}`;
}

/**
 * A short time, such as that of a call.
 * @param {number} seconds
 */
export const brief = (seconds) =>
  seconds < 1 ? `${(seconds * 1000).toPrecision(seconds < 0.0095 ? 2 : 3)} ms` : `${seconds.toFixed(1)} s`;

/**
 * An id as `etcdctl` writes it.
 * @param {string | undefined} id
 */
export const id = (id = '0') => BigInt.asUintN(64, BigInt(id)).toString(16);

/**
 * The key of a lock or an election ends with its lease in hexadecimal.
 * @param {string} key
 * @param {string} lease
 */
export const isLockKey = (key, lease) => [id(lease), BigInt(lease).toString(16)].some((hex) => key.endsWith(`/${hex}`));
