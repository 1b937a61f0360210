// Everyday work with keys in a browser, as root and as a user with limited roles.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { enableAuth, names, paste, picture, pictures, sees, signIn, visit } from './browser.js';
import { base64, cluster } from './members.js';
import { pod, secret } from './objects.js';

const MARKUP = `<img src=x onerror="window.hit='1'">`;

/**
 * A member, and a page on which a user is signed in. Ann may read `shop/`, and write `shop/app/`.
 * @param {import('node:test').TestContext} t
 * @param {string} user
 */
async function workplace(t, user) {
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

for (const user of ['root', 'ann']) {
  test(`${user} works with keys`, async (t) => {
    const { page, dialog, call, put, stored, go, begin, press } = await workplace(t, user);
    const folder = `shop/app/${MARKUP}/`;
    const key = folder + MARKUP;
    const row = (/** @type {string | RegExp} */ name) => page.getByRole('row', { name });

    await t.test('a key is created with a TTL, and replaces no other', async () => {
      await put(`${folder}taken`, 'first');
      await go(`keys:${folder}`);
      await begin('New key');
      await page.keyboard.type('taken');
      await dialog.getByLabel('Value').fill(MARKUP);
      await dialog.getByLabel('TTL').fill('500ms');
      await press('Review');
      await sees(page, 'Enter a TTL such as');
      await dialog.getByLabel('TTL').fill('1h30m');
      await pictures(page, `create-${user}`);
      await press('Review');
      await press('Create');
      await sees(page, 'Nothing was written: the key already exists.');
      await press('Back');
      await dialog.getByLabel('Key').fill(key);
      await press('Review');
      await press('Create');
      await sees(page, 'which expires in 1 h');
      const { value, lease } = await stored(key);
      assert.equal(value, MARKUP);
      assert.equal((await call('lease/timetolive', { ID: lease })).grantedTTL, '5400');
      assert.equal((await stored(`${folder}taken`)).value, 'first');
    });

    await t.test('a folder has values, TTLs and ages, follows changes, and masks secrets', async () => {
      await go(`keys:${folder}`);
      await row(/onerror.* <img.* 1 h \d+ min/).waitFor();
      await put(`${folder}db`, secret('hunter2'));
      await put(`${folder}db-password`, 'hunter2');
      await put(`${folder}taken`, 'postgres://shop:hunter2@db/shop');
      await row(/^taken •+ hidden/).waitFor();
      await put(`${folder}web`, pod('nginx'));
      await put(`${folder}long`, '€'.repeat(500));
      await put(`${folder}taken`, 'two\nlines');
      await row('taken two lines').waitFor();
      for (const name of [/^db •+ hidden/, /^web Kubernetes Pod/, /^long €{85}…/]) await row(name).waitFor();
      await row(/B (now|.* ago)$/)
        .first()
        .waitFor();
      assert.doesNotMatch(await page.content(), /hunter|aHVudGVy/);
      await pictures(page, `folder-${user}`);
      await call('kv/deleterange', { key: base64(`${folder}long`) });
      await row(/^long/).waitFor({ state: 'detached' });
    });

    await t.test('a folder is deleted as it was counted, and comes back', async () => {
      const before = await stored(key);
      const { ID } = await call('lease/grant', { TTL: 600 });
      await put(`${folder}session`, 'x', ID);
      await put(folder.slice(0, -1), 'beside');
      await begin('Delete folder');
      await sees(page, 'This deletes 6 keys');
      for (let batch = 0; batch < 10; batch++) {
        const keys = Array.from({ length: 20 }, (_, at) => base64(`${folder}many/${batch}-${at}`));
        await call('kv/txn', { success: keys.map((key) => ({ request_put: { key } })) });
      }
      await press('Delete 6 keys');
      await press('Count again');
      await sees(page, 'This deletes 206 keys');
      await pictures(page, `delete-${user}`);
      await put(`${folder}taken`, 'a heartbeat');
      await press('Delete 206 keys');
      await sees(page, 'Deleted 206 keys');
      assert.equal(await stored(key), undefined);
      assert.equal((await stored(folder.slice(0, -1))).value, 'beside');
      await pictures(page, `undo-${user}`);
      await call('lease/revoke', { ID });
      await put(`${folder}taken`, 'newer');
      await press('Undo');
      await sees(page, '204 keys restored. 1 key skipped (lease expired). 1 key skipped (written again since).');
      await press('Close');
      assert.deepEqual(await stored(key), before);
      assert.equal((await stored(`${folder}taken`)).value, 'newer');
      assert.equal(await stored(`${folder}session`), undefined);
    });

    if (user === 'root') {
      await t.test('the printed command undoes a deletion too', async () => {
        await begin('Delete folder');
        await press('Delete 205 keys');
        const command = (await dialog.locator('code').textContent()) ?? '';
        // Without the last flag, the command leaves the key with the TTL alone, and names that flag.
        paste(command.replace('--user root', '--user root:r --yes --include-leased'));
        assert.equal((await stored(key)).value, MARKUP);
        await press('Close');
      });
    }

    await t.test('a folder with a lock is not deleted', async () => {
      const { ID } = await call('lease/grant', { TTL: 600 });
      await call('lock/lock', { name: base64(`${folder}job`), lease: ID });
      await begin('Delete folder');
      await sees(page, 'The folder has 1 key of locks or elections.');
      assert.deepEqual(await dialog.getByRole('button').allTextContents(), ['Cancel']);
    });

    assert.equal(await page.evaluate('window.hit'), undefined);
  });
}

test('the editor', async (t) => {
  const { page, dialog, put, stored, go, begin, press } = await workplace(t, 'ann');
  const KEY = 'shop/app/config';
  const field = dialog.getByLabel('Value');
  const colours = (/** @type {string} */ kind) => dialog.locator(`.copy .${kind}`).allTextContents();
  const edit = async (/** @type {string} */ value) => {
    await put(KEY, value);
    await go(`key:${KEY}`);
    await begin('Edit');
  };
  const save = async (title = 'Save') => {
    await press(title);
    await dialog.waitFor({ state: 'hidden' });
    return (await stored(KEY)).value;
  };

  await t.test('colours JSON, and formats it on request only', async () => {
    const json = '{"id":12345678901234567890,"id":1.0,"tag":"<b>\\u00e9\\""}\n';
    await edit(json);
    assert.equal(await field.inputValue(), json);
    assert.deepEqual(await colours('field'), ['"id"', '"id"', '"tag"']);
    assert.deepEqual(await colours('literal'), ['12345678901234567890', '1.0']);
    await press('Format JSON');
    await pictures(page, 'editor-json');
    await press('Review');
    assert.equal(await save(), '{\n  "id": 12345678901234567890,\n  "id": 1.0,\n  "tag": "<b>\\u00e9\\""\n}\n');
  });

  await t.test('warns before it saves invalid JSON', async () => {
    await edit('{"a":1}');
    await field.fill('"a":1}');
    await press('Review');
    await dialog.getByRole('alert').getByText('Not valid JSON').waitFor();
    await picture(page, 'invalid-json');
    assert.equal(await save('Save anyway'), '"a":1}');
  });

  await t.test('colours YAML, exactly below the text', async () => {
    const yaml = `# shop\nurl: "http://a #b" # c\nhosts:\n  - port: 80\nrun: |\n  not: ${'a\tfield '.repeat(300)}\n\nend: x\n`;
    await edit(yaml);
    assert.deepEqual(await colours('field'), ['url', 'hosts', 'port', 'run', 'end']);
    assert.deepEqual(await colours('comment'), ['# shop', ' # c']);
    assert.equal(await dialog.locator('.copy').textContent(), yaml);
    assert.ok(await field.evaluate((field) => field.scrollHeight === field.clientHeight));
    for (const key of ['Control+End', 'Enter', 'Enter', 'Enter']) await page.keyboard.press(key);
    const below = await dialog
      .locator('.scroll')
      .evaluate((box) => box.scrollHeight - box.scrollTop - box.clientHeight);
    assert.ok(below < 20, 'the view follows the caret');
    await field.fill(yaml);
    await page.emulateMedia({ colorScheme: 'dark' });
    await picture(page, 'editor-yaml');
    await press('Cancel');
  });

  await t.test('changes no byte unasked', async () => {
    for (const value of [
      '\ufeff[section]\r\n\ta = \u00a0e\u0301😀  \r\n\r\n',
      '\n{ "a" :1e3}',
      'long\n'.repeat(10_001),
    ]) {
      await edit(value);
      await page.keyboard.press('Control+End');
      await page.keyboard.type(' ');
      await press('Review');
      assert.equal(await save(), `${value} `);
    }
    await put(KEY, 'a\r\nb\n');
    await sees(page, 'Mixed line endings cannot be edited.');
  });

  await t.test('asks before it drops a draft', async () => {
    /** @type {(leave: () => Promise<unknown>, choice?: 'accept' | 'dismiss') => Promise<unknown>} */
    const asked = (leave, choice = 'dismiss') =>
      Promise.all([page.waitForEvent('dialog').then((question) => question[choice]()), leave()]);
    const pressEscape = () => page.keyboard.press('Escape');
    await edit('old');
    await field.fill('draft');
    const run = (/** @type {string} */ script) => () => page.evaluate(script);
    for (const leave of [
      () => press('Cancel'),
      pressEscape,
      pressEscape,
      run('location.hash = "keys"'),
      run('location.reload()'),
    ]) {
      await asked(leave);
      assert.equal(await field.inputValue(), 'draft');
    }
    await press('Review');
    await asked(() => press('Cancel'), 'accept');
    await dialog.waitFor({ state: 'hidden' });
  });

  await t.test('keeps a draft if another client writes first', async () => {
    await edit('old');
    await field.fill('draft');
    await put(KEY, 'theirs');
    await press('Review');
    await press('Save');
    await press('Compare with the current value');
    await dialog.getByRole('deletion').getByText('theirs').waitFor();
    assert.equal(await save(), 'draft');
  });
});

test('a user without root gets only its keys, and only what works', async (t) => {
  const { page, call, put, stored, go, begin, press } = await workplace(t, 'ann');
  const offered = () => page.locator('main').getByRole('button').allTextContents();
  const { ID } = await call('lease/grant', { TTL: 600 });
  for (const key of ['shop/app/item', 'shop/prices/item', 'shopping/item', 'other/item']) await put(key, 'x', ID);

  await t.test('it begins at its folders, and searches them', async () => {
    await sees(page, /^2 keys$/);
    assert.deepEqual(await names(page), ['shop/app/', 'shop/prices/']);
    assert.deepEqual(await page.locator('#screens a').allTextContents(), ['Cluster', 'Keys']);
    await picture(page, 'limited');
    await page.getByLabel('Name contains').fill('item');
    await sees(page, '2 matching keys');
    await go('keys:other/?by=size');
    await sees(page, 'No keys to show');
    await go(`lease:${BigInt(ID).toString(16)}`);
    await sees(page, 'TTL 10 min.');
  });

  await t.test('buttons appear where its roles allow the change', async () => {
    for (const [place, ...buttons] of [
      ['keys:shop/', 'New key'],
      ['keys:shop/app/', 'Delete folder', 'New key'],
      ['keys:shop/app/it', 'New key'],
      ['keys:shop/prices/'],
      ['key:shop/prices/item'],
      ['key:shop/app/item', 'Edit', 'Delete'],
    ]) {
      await go(place);
      assert.deepEqual(await offered(), buttons, place);
    }
  });

  await t.test('the member refuses any other key', async () => {
    await go('keys');
    await begin('New key');
    const field = page.getByRole('dialog').getByLabel('Key');
    assert.equal(await field.inputValue(), 'shop/app/');
    await field.fill('other/item');
    await press('Review');
    await press('Create');
    await sees(page, 'Nothing was written: permission denied.');
    await press('Back');
    await field.fill('shop/app/new');
    await press('Review');
    await press('Create');
  });

  await t.test('it can undo the deletion of a key', async () => {
    await begin('Delete');
    await press('Delete');
    await press('Undo');
    await sees(page, '1 key restored.');
    assert.deepEqual(await stored('shop/app/new'), { value: '', lease: undefined });
    await press('Close');
  });

  await t.test('signing out leaves nothing on the screen', async () => {
    await page.getByRole('button', { name: 'Sign out' }).click();
    assert.equal(await page.locator('main').textContent(), '');
  });
});

test('a screen shows that it is loading, and the log fits twelve entries', async (t) => {
  const [member] = await cluster(t, 1, ['--unsafe-no-fsync']);
  for (let number = 0; number < 12; number++) await member.put(`/registry/pods/default/web-${number}`, 'x');
  const page = await visit(t, { viewport: { width: 1200, height: 740 } });
  await page.goto(`${member.url}/console/#keys:/registry/`);
  await sees(page, '12 keys');
  assert.equal(await page.locator('main').getByRole('button').count(), 0, 'writes are off');
  member.signal('SIGSTOP');
  await page.getByRole('link', { name: 'Log' }).click();
  await sees(page, 'Loading…');
  await picture(page, 'loading');
  member.signal('SIGCONT');
  const last = await page.locator('.log > li').nth(11).boundingBox();
  const footer = await page.locator('footer').boundingBox();
  assert.ok(last && footer && last.y + last.height <= footer.y);
  assert.ok(await page.getByText('Loading…').isHidden());
});
