// Calls the member's JSON API. A user's token is kept here, in the page's memory, except during a reload.

/** A request fails after this many milliseconds, so that a frozen member is noticed. */
const TIMEOUT = 15_000;

/** An error response of the member, or of a proxy in front of it. */
export class Refusal extends Error {
  /** @param {{ message?: string, code?: number }} response */
  constructor({ message = 'The member refused the request', code }) {
    super(message.replace(/^etcdserver: /, ''));
    this.code = code;
  }

  get isForbidden() {
    return this.code === 7;
  }

  /** Whether the quota of the database or of a tenant has refused a write. Both have the same message. */
  get isOutOfSpace() {
    return this.message.includes('database space exceeded');
  }

  /** Whether the user has to sign in: for the first time, or because the token has expired. */
  get wantsUser() {
    return /user name is empty|invalid auth token|revision of auth store is old/.test(this.message);
  }
}

export const session = {
  /** The user who signed in with a password; empty if none did. */
  user: '',
  token: '',
  /** The user in the browser's certificate, who applies while there is no token. */
  certificate: '',
  /** Whether the member runs with --enable-console-writes. */
  writes: false,
  /** Whether the user has the role root, or authentication is disabled. */
  isRoot: false,
  /** The first ranges that the console may change, below the screen's key or prefix. */
  editable: /** @type {import('./messages').KeyRange[]} */ ([]),
  /** Whether the page is behind a proxy, whose address a command cannot use. */
  proxied: false,
  /** @type {string[]} */
  client_urls: [],
  is_replica: false,
  /** The seconds to which the member raises a shorter TTL. */
  min_ttl: 0,
  /** From the last response; empty before the first. */
  clusterId: '',
  /** Asks for a user and a password, and resolves after the sign-in. @type {() => Promise<void>} */
  signIn: async () => {},
};

// A sign-in needs a quorum, so a reload must not end the session. Any other load discards the stored token.
try {
  const storage = sessionStorage;
  const slot = `cairn:${location.pathname}`;
  const [arrival] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType('navigation'));
  if (arrival?.type === 'reload') Object.assign(session, JSON.parse(storage.getItem(slot) ?? '{}'));
  storage.removeItem(slot);
  addEventListener('pagehide', ({ persisted }) => {
    const { user, token } = session;
    if (token && !persisted) storage.setItem(slot, JSON.stringify({ user, token }));
  });
} catch {
  // The browser blocks storage.
}

export const userName = () => session.user || session.certificate;

/**
 * Loads what the member knows about this browser and its user.
 * @param {string} prefix The screen's key or prefix.
 * @param {AbortSignal} signal
 */
export async function loadSession(prefix, signal) {
  /** @type {[object, import('./messages').Permissions]} */
  const [browser, { is_root = false, editable = [] }] = await Promise.all([
    call('session', {}, signal),
    call('inspect/permissions', { prefix: btoa(prefix) }, signal),
  ]);
  Object.assign(session, browser);
  session.isRoot = is_root;
  session.editable = session.writes ? editable.map((one) => ({ start: atob(one.key), end: atob(one.range_end) })) : [];
}

/**
 * Whether to offer a change of all keys in a range. The member checks each write itself.
 * @param {string} start
 * @param {string} end
 */
export const mayEdit = (start, end) =>
  session.editable.some((one) => one.start <= start && (one.end === '\0' || (end !== '\0' && end <= one.end)));

/** @type {Promise<void> | undefined} */
let signingIn;

/**
 * Sends a request and returns its response. Asks the user to sign in if that is needed.
 * @template Response
 * @param {string} path As below /v3/.
 * @param {object} [request]
 * @param {AbortSignal} [signal]
 * @returns {Promise<Response>}
 */
export async function call(path, request = {}, signal) {
  for (;;) {
    const { token } = session;
    try {
      return await post(path, request, signal);
    } catch (error) {
      if (!(error instanceof Refusal && error.wantsUser)) throw error;
    }
    // The user may have signed in meanwhile; and requests that fail together ask once.
    if (token !== session.token) continue;
    signingIn ??= session.signIn().finally(() => {
      signingIn = undefined;
    });
    await signingIn;
  }
}

/**
 * Signs a user in, or throws.
 * @param {string} name
 * @param {string} password
 */
export async function authenticate(name, password) {
  const { token } = await post('auth/authenticate', { name, password });
  Object.assign(session, { token, user: name });
}

/**
 * @param {string} path
 * @param {object} request
 * @param {AbortSignal} [signal]
 */
async function post(path, request, signal) {
  const headers = {
    'Cairn-Console': '1',
    // Lets the role root read revisions that are compacted for clients, as far as history is kept.
    'Grpc-Metadata-Cairn-Kept-History': '1',
    // The header Authorization is left to a proxy with basic authentication.
    ...(session.token && { 'Grpc-Metadata-Token': session.token }),
  };
  // Relative, because a proxy may add a path; and without the page's user and password, which fetch refuses.
  const url = new URL(`api/${path}`, location.origin + location.pathname);
  const limit = AbortSignal.any([AbortSignal.timeout(TIMEOUT), ...(signal ? [signal] : [])]);
  const response = await fetch(url, { method: 'POST', body: JSON.stringify(request), headers, signal: limit });
  const type = response.headers.get('Content-Type') ?? '';
  if (!type.startsWith('application/json')) {
    const text = type.startsWith('text/plain') ? (await response.text()).trim() : '';
    throw new Refusal({ message: text || `HTTP status ${response.status}` });
  }
  const body = await response.json();
  if (!response.ok) throw new Refusal(body);
  session.clusterId = body.header?.cluster_id ?? session.clusterId;
  return body;
}
