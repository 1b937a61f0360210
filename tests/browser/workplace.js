// The setting of the tests that change keys.

import { enableAuth, signIn, visit } from './browser.js';
import { base64, cluster } from './members.js';

/**
 * A member, and a page on which a user is signed in. Ann may read `shop/`, and write `shop/app/`.
 * @param {import('node:test').TestContext} t
 * @param {string} user
 */
export async function workplace(t, user) {
  const flags = ['--enable-console-writes', '--bcrypt-cost=4', '--unsafe-no-fsync', '--max-txn-ops=20'];
  const [member] = await cluster(t, 1, flags);
  await enableAuth(member);
  const { token } = await member.call('auth/authenticate', { name: 'root', password: 'r' });
  const call = (/** @type {string} */ path, /** @type {object} */ request) => member.call(path, request, token);
  const perm = { permType: 'WRITE', key: base64('shop/app/'), range_end: base64('shop/app0') };
  await call('auth/role/grant', { name: 'reader', perm });
  const page = await visit(t);
  await page.goto(`${member.url}/console/`);
  await signIn(page, user, user[0]);
  await page.getByRole('button', { name: 'Sign out' }).waitFor();
  const dialog = page.getByRole('dialog');
  return {
    page,
    dialog,
    call,
    /** @type {(key: string, value: string | Buffer, lease?: string) => Promise<unknown>} */
    put: (key, value, lease) => call('kv/put', { key: base64(key), value: base64(value), lease }),
    /** @param {string} key */
    stored: async (key) => {
      const { kvs: [pair] = [] } = await call('kv/range', { key: base64(key) });
      return pair && { value: Buffer.from(pair.value ?? '', 'base64').toString(), lease: pair.lease };
    },
    /** Opens a place, and waits until it has loaded. @param {string} place */
    go: async (place) => {
      await page.evaluate((place) => {
        history.pushState(null, '', `#${place}`);
        dispatchEvent(new HashChangeEvent('hashchange'));
      }, place);
      await page.locator('#loading').waitFor({ state: 'hidden' });
    },
    begin: (/** @type {string} */ name) => page.locator('main').getByRole('button', { name, exact: true }).click(),
    press: (/** @type {string} */ name) => dialog.getByRole('button', { name, exact: true }).click(),
  };
}
