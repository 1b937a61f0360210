// Everyday work with keys in a browser, as root and as a user with limited roles.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { NARROW, names, paste, picture, pictures, sees, signIn, visit } from './browser.js';
import { base64, cluster } from './members.js';
import { pod, secret } from './objects.js';
import { workplace } from './workplace.js';

const MARKUP = `<img src=x onerror="window.hit='1'">`;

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
      await sees(page, 'The key already exists.');
      assert.equal((await call('lease/leases', {})).leases, undefined);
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
      assert.deepEqual(await dialog.locator('pre').allTextContents(), [`${folder}session`, `${folder}taken`]);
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
        paste(command.replace('--user root', '--user root:r --yes'));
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
    await press('Review');
    await dialog.getByRole('deletion').getByText('old').waitFor();
    await put(KEY, 'theirs');
    await press('Save');
    await sees(page, 'Saving overwrites that change.');
    await dialog.getByRole('deletion').getByText('theirs').waitFor();
    assert.equal(await save('Save anyway'), 'draft');
  });
});

test('a user without root gets only its keys, and only what works', async (t) => {
  const { page, dialog, call, put, stored, go, begin, press } = await workplace(t, 'ann');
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
    await sees(page, 'the current state could not be read: permission denied.');
    await press('Back');
    await field.fill('shop/prices/new');
    await press('Review');
    await press('Create');
    await sees(page, 'Nothing was written: permission denied.');
    await press('Back');
    await field.fill('shop/app/new');
    await press('Review');
    await press('Create');
    await sees(page, 'version 1');
  });

  await t.test('it can undo the deletion of a key', async () => {
    await begin('Delete');
    await press('Delete');
    await press('Undo');
    await sees(page, '1 key restored.');
    assert.deepEqual(await stored('shop/app/new'), { value: '', lease: undefined });
    await press('Close');
  });

  await t.test('it is warned of the keys that it could not restore, which root then restores', async () => {
    await go('keys:shop/app/');
    const own = await call('lease/grant', { TTL: 600 });
    await put('shop/app/own', 'x', own.ID);
    await begin('Delete folder');
    await sees(page, 'You cannot undo this for 1 key');
    assert.equal(await dialog.locator('.warning pre').textContent(), 'shop/app/item');
    await pictures(page, 'undo-warning');
    await press('Delete 3 keys');
    await press('Undo');
    await sees(page, '2 keys restored. 1 key skipped (permission denied).');
    await sees(page, 'Root can restore them');
    assert.equal(await dialog.locator('pre').textContent(), 'shop/app/item');
    await pictures(page, 'undo-denied');
    const root = await visit(t);
    await root.goto(`${page.url().split('#')[0]}#log:shop/app/?only=deletions`);
    await signIn(root, 'root', 'r');
    const command = (await root.locator('details .command code').first().textContent()) ?? '';
    paste(command.replace('--user root', '--user root:r --yes'));
    assert.deepEqual(await stored('shop/app/item'), { value: 'x', lease: ID });
    await press('Close');
  });

  await t.test('a full quota does not keep it from deleting keys with a lease', async () => {
    const { header } = await call('maintenance/status', {});
    await call('maintenance/alarm', { action: 'ACTIVATE', alarm: 'NOSPACE', memberID: header.member_id });
    await go('keys:shop/app/');
    await begin('Delete folder');
    await press('Delete 3 keys');
    await sees(page, 'Deleted 3 keys');
    await press('Close');
  });

  await t.test('signing out leaves nothing on the screen', async () => {
    await page.getByRole('button', { name: 'Sign out' }).click();
    assert.equal(await page.locator('main').textContent(), '');
  });
});

test('long lists work on a phone and by keyboard', async (t) => {
  const { page, call, put, go, begin } = await workplace(t, 'root');
  for (let number = 0; number < 52; number++) {
    await Promise.all([put(`long/a-key-with-a-long-name-${number}`, 'x'), put('busy', String(number))]);
  }

  await t.test('the footer hides no Tab stop', async () => {
    await go('keys:long/');
    const links = page.locator('tbody a');
    await links.first().focus();
    for (let stop = 1; stop < (await links.count()); stop++) {
      await page.keyboard.press('Tab');
      const gap = `document.querySelector('footer').getBoundingClientRect().top - document.activeElement.getBoundingClientRect().bottom`;
      assert.ok(Number(await page.evaluate(gap)) >= 0, `stop ${stop}`);
    }
  });

  await t.test('a name has the width of a phone', async () => {
    await page.setViewportSize(NARROW);
    const cell = await page.locator('td.name').first().boundingBox();
    assert.ok(cell && cell.width > 0.75 * NARROW.width);
    await pictures(page, 'long-names');
  });

  await t.test('a search says how old it is, and Back clears its field', async () => {
    await go('keys');
    await page.getByLabel('Name contains').fill('late');
    await sees(page, 'No key matches');
    await sees(page, /As of 20\d\d-/);
    await put('late', 'x');
    await begin('Update now');
    await sees(page, '1 matching key');
    await pictures(page, 'search-age');
    await page.getByLabel('Name contains').focus();
    await page.goBack();
    await sees(page, '52 keys');
    assert.equal(await page.getByLabel('Name contains').inputValue(), '');
  });

  await t.test('a history keeps the focus on its revision, and has further pages', async () => {
    await go('key:busy');
    const focused = page.locator('a:focus');
    await page.locator('tbody a').first().focus();
    const revision = await focused.textContent();
    await put('busy', 'newest');
    await sees(page, 'version 53');
    assert.equal(await focused.textContent(), revision);
    await page.getByRole('link', { name: 'Older versions' }).click();
    await page.getByRole('row', { name: 'created' }).getByRole('link').click();
    await page.locator('pre').getByText('0', { exact: true }).waitFor();
    assert.equal((await names(page)).length, 3);
    await sees(page, 'version 53');
    await pictures(page, 'older-versions');
  });

  await t.test('a truncated hex dump names the size of its value', async () => {
    await call('kv/put', { key: base64('binary'), value: base64(Buffer.alloc(49 * 1024)) });
    await go('key:binary');
    await sees(page, 'Show all 49 KiB');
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
