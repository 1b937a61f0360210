// Every confirmation, while another client writes, and after a double click or a lost response.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { pictures, sees } from './browser.js';
import { base64 } from './members.js';
import { workplace } from './workplace.js';

test('no confirmation writes what it has not shown', async (t) => {
  const { page, dialog, call, put, stored, go, begin, press } = await workplace(t, 'root');
  const revision = async () => (await call('kv/range', { key: base64('any') })).header.revision;
  const remove = (/** @type {string} */ key) => call('kv/deleterange', { key: base64(key) });
  page.on('dialog', (question) => question.accept());
  const write = async () => {
    await dialog.getByLabel('Value').fill('draft');
    await press('Review');
  };
  /** @type {Record<string, (key: string) => Promise<unknown>>} */
  const openers = {
    Create: async (key) => {
      await remove(key);
      await go(`keys:${key}`);
      await begin('New key');
      await write();
    },
    Save: async (key) => {
      await go(`key:${key}`);
      await begin('Edit');
      await write();
    },
    Delete: async (key) => {
      await go(`key:${key}`);
      await begin('Delete');
    },
    Restore: async (key) => {
      await go(`key:${key}?rev=${await revision()}`);
      await put(key, 'second');
      await begin('Restore this version');
    },
    'Delete 1 key': async (key) => {
      await go(`keys:${key.slice(0, -1)}`);
      await begin('Delete folder');
    },
  };
  for (const [at, [title, open]] of Object.entries(openers).entries()) {
    for (const isLate of [false, true]) {
      await t.test(
        `${title}, if the key is written ${isLate ? 'after the last read' : 'before the click'}`,
        async () => {
          const key = `${at}-${isLate}/a`;
          await put(key, 'first');
          await open(key);
          await dialog.getByRole('button', { name: title, exact: true }).waitFor();
          let last = '';
          const interfere = async () => {
            await put(title === 'Delete 1 key' ? `${key}2` : key, 'theirs');
            last = await revision();
          };
          if (isLate) await page.route('**/kv/txn', (route) => interfere().then(() => route.continue()), { times: 1 });
          else await interfere();
          await press(title);
          await sees(page, 'Nothing was written, because this has changed');
          assert.match(await dialog.innerText(), /- theirs|already exists|deletes 2 keys/);
          assert.equal(await revision(), last);
          await press('Cancel');
        },
      );
    }
  }

  await t.test(
    'a folder that has only lost keys, and a key that was written with its value, need no second click',
    async () => {
      for (const key of ['queue/1', 'queue/2', 'beat']) await put(key, 'up');
      await go('keys:queue/');
      await begin('Delete folder');
      await sees(page, 'deletes 2 keys');
      await remove('queue/1');
      await press('Delete 2 keys');
      await sees(page, 'Deleted 1 key');
      await press('Close');
      await openers.Delete('beat');
      await dialog.getByRole('deletion').getByText('up').waitFor();
      await put('beat', 'up');
      await press('Delete');
      await dialog.waitFor({ state: 'hidden' });
      assert.equal((await call('kv/range', { key: base64('beat') })).kvs, undefined);
    },
  );

  await t.test('a double click presses one button', async () => {
    await put('twice/a', 'x');
    await go('keys:twice/');
    await begin('Delete folder');
    await press('Delete 1 key');
    await dialog.getByRole('button', { name: 'Close' }).hover();
    await page.mouse.down({ clickCount: 2 });
    await page.mouse.up({ clickCount: 2 });
    assert.ok(await dialog.isVisible());
  });

  await t.test('an undo that is repeated after a lost response knows its own writes', async () => {
    await page.route('**/kv/txn', (route) => route.fetch().then(() => route.abort()), { times: 1 });
    await press('Undo');
    await sees(page, 'The undo is incomplete');
    assert.equal((await stored('twice/a')).value, 'x');
    await press('Undo');
    await sees(page, /^1 key restored\.$/);
    await press('Close');
  });

  await t.test('Revoke asks again if its waiter has become the holder', async () => {
    const leases = [];
    for (let client = 0; client < 3; client++) {
      const { ID } = await call('lease/grant', { TTL: 600 });
      await put(`job/${BigInt(ID).toString(16)}`, '', ID);
      leases.push(ID);
    }
    await go('locks');
    await page.getByRole('row', { name: 'waiting (1)' }).getByRole('button').click();
    await sees(page, 'waits for job with this lease.');
    await call('lease/revoke', { ID: leases[0] });
    await page.getByText('waiting (2)').waitFor({ state: 'detached' });
    await press('Revoke');
    await sees(page, 'holds job with this lease.');
    assert.ok(Number((await call('lease/timetolive', { ID: leases[1] })).TTL) > 0);
    await pictures(page, 'revoke-again');
    await press('Revoke');
    await page.getByText('waiting (1)').waitFor({ state: 'detached' });
    assert.equal(await page.locator('button:focus').count(), 0, "the focus is not on the next holder's button");
  });
});
