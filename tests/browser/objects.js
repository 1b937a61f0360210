// Objects as the Kubernetes API server stores them: `k8s`, a zero, and an envelope with their protobuf.

/**
 * A field of bytes or, if the value is a number below 128, of that number.
 * @param {number} number
 * @param {string | number | Buffer[]} value
 */
function field(number, value) {
  if (typeof value === 'number') return Buffer.from([number * 8, value]);
  const bytes = typeof value === 'string' ? Buffer.from(value) : Buffer.concat(value);
  // A length of up to 16,383 in one or two bytes.
  const length = bytes.length < 128 ? [bytes.length] : [128 | (bytes.length & 127), bytes.length >> 7];
  return Buffer.concat([Buffer.from([number * 8 + 2, ...length]), bytes]);
}

/** @param {string} image */
export function pod(image) {
  const labels = [field(11, [field(1, 'app'), field(2, 'web')]), field(11, [field(1, 'tier'), field(2, 'front')])];
  const metadata = [field(1, 'web'), field(2, ''), field(3, 'default'), field(7, 0), ...labels];
  const container = [field(1, 'nginx'), field(2, image), field(3, 'nginx'), field(3, '-g')];
  const spec = [field(2, container), field(3, 'Always'), field(4, 30)];
  return stored('v1', 'Pod', [field(1, metadata), field(2, spec), field(3, [field(1, 'Running')])]);
}

/** @param {string} password */
export function secret(password) {
  const data = [field(2, [field(1, 'password'), field(2, password)]), field(2, [field(1, 'user'), field(2, 'ann')])];
  return stored('v1', 'Secret', [field(1, [field(1, 'db')]), ...data, field(3, 'Opaque')]);
}

/** A Secret with a token of 64 bytes, in the frame of Kubernetes 1.38's compression. */
export const COMPRESSED = Buffer.from(
  'AGs4cwGYiPbTZcu2KGbg4uFiKjMUYgtOTS5KLREK5GLhYkpJEvLkYi3Jz07NE3KooBAAAA==',
  'base64',
);

/**
 * A policy that admits no traffic or, with one empty rule, all.
 * @param {boolean} hasEmptyRule
 */
export function networkPolicy(hasEmptyRule) {
  const spec = [field(1, ''), ...(hasEmptyRule ? [field(2, '')] : []), field(4, 'Ingress')];
  return stored('networking.k8s.io/v1', 'NetworkPolicy', [field(1, [field(1, 'web')]), field(2, spec)]);
}

/**
 * @param {string} apiVersion
 * @param {string} kind
 * @param {Buffer[]} fields
 */
function stored(apiVersion, kind, fields) {
  const type = field(1, [field(1, apiVersion), field(2, kind)]);
  return Buffer.concat([Buffer.from('k8s\0'), type, field(2, fields), field(3, ''), field(4, '')]);
}
