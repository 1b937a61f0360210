// What the console says about backups, quotas, old versions and silent members must be true, and must name the remedy.

import assert from 'node:assert/strict';
import { mkdir, mkdtemp, readdir, readFile, rename, rm, writeFile } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { paste, pictures, problems, sees, visit } from './browser.js';
import { base64, cluster, replica } from './members.js';
import { workplace } from './workplace.js';

/** A directory that is removed after the test. @param {import('node:test').TestContext} t */
async function scratch(t) {
  const directory = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  t.after(() => rm(directory, { recursive: true, force: true, maxRetries: 5 }));
  return directory;
}

test('backups that are away or lost are not promised', async (t) => {
  const share = await scratch(t);
  const backups = join(share, 'backups');
  const [member] = await cluster(t, 1, [`--backup-url=file://${backups}`]);
  const page = await visit(t);
  await page.goto(`${member.url}/console/`);
  await sees(page, 'Restorable from');
  await rename(backups, join(share, 'moved'));
  await member.put('a', '1');
  await sees(page, 'No backup is known to be restorable');
  assert.deepEqual(await problems(page, 'Backup').locator('b').allTextContents(), ['BackupFails']);
  assert.match(paste(`cairn status --endpoints ${member.url} || true`), /Backups: none is known to be restorable/);
  await pictures(page, 'backups-away');
  await mkdir(backups);
  await problems(page, 'BackupGap').waitFor();
  await sees(page, 'Revisions 2 to 2.');
  await member.kill();
});

test('a failed drill is on the card, and its problem says when it ends', async (t) => {
  const backups = await scratch(t);
  const [member] = await cluster(t, 1, [`--backup-url=file://${backups}`, '--backup-drill-schedule=1m']);
  const page = await visit(t);
  await page.goto(`${member.url}/console/`);
  await sees(page, 'No restore drill yet');
  const full = (await readdir(backups, { recursive: true })).find((name) => name.includes('/full/')) ?? '';
  const bytes = await readFile(join(backups, full));
  bytes[bytes.length >> 1] ^= 0xff;
  await writeFile(join(backups, full), bytes);
  await problems(page, 'BackupDrillFails').getByText('until a drill passes').waitFor();
  await sees(page, 'The last restore drill failed.');
  await pictures(page, 'drill-failed');
  await member.kill();
});

for (const user of ['root', 'ann']) {
  test(`${user} learns that a tenant is full, and that an undo would fail`, async (t) => {
    const { page, dialog, call, put, stored, go, begin, press } = await workplace(t, user);
    const setQuota = (/** @type {number} */ quota) =>
      call('inspect/tenant', { name: 'app', prefix: base64('shop/app/'), quota });
    const remedy = `cairn tenant set ${user === 'root' ? 'app' : 'NAME'} --quota SIZE`;
    await setQuota(2 << 20);
    for (let number = 0; number < 5; number++) await put(`shop/app/${number}`, 'x'.repeat(220_000));
    await go('keys:shop/app/');
    await begin('Delete folder');
    await sees(page, 'This deletes');
    assert.doesNotMatch(await dialog.innerText(), /cannot undo/);
    await press('Cancel');

    await setQuota(1 << 20);
    if (user === 'root') {
      await go('cluster');
      await sees(page, 'Tenant app has used 104% of its quota of 1.0 MiB. The tenant is full');
      await pictures(page, 'full-tenant');
      await go('keys:shop/app/');
    }
    await begin('New key');
    await page.keyboard.type('new');
    await press('Review');
    await press('Create');
    await dialog.getByRole('alert').getByText(remedy).waitFor();
    await pictures(page, `create-above-quota-${user}`);
    page.once('dialog', (question) => question.accept());
    await press('Cancel');

    await begin('Delete folder');
    await sees(page, 'you cannot undo this until');
    await pictures(page, `delete-above-quota-${user}`);
    await press('Delete 5 keys');
    await press('Undo');
    await dialog.getByRole('alert').getByText(remedy).waitFor();
    await pictures(page, `undo-above-quota-${user}`);
    await setQuota(2 << 20);
    await press('Undo');
    await sees(page, '5 keys restored');
    assert.ok(await stored('shop/app/4'));
  });
}

test('a user without the role root sees each version that the user can read', async (t) => {
  const { page, call, go } = await workplace(t, 'ann');
  const key = base64('shop/app/k');
  /** @type {number[]} */
  const revisions = [];
  for (let version = 1; version <= 15; version++)
    revisions[version] = Number((await call('kv/put', { key, value: base64(`value ${version}.`) })).header.revision);
  const shows = async (/** @type {number} */ revision, /** @type {string} */ text) => {
    await go(`key:shop/app/k?rev=${revision}`);
    await sees(page, text);
  };
  for (const version of [2, 6, 15]) await shows(revisions[version], `value ${version}.`);
  await shows(revisions[1] - 1, 'The key did not exist at that revision.');
  await call('kv/compaction', { revision: revisions[3] });
  await shows(revisions[2], 'required revision has been compacted');
  await pictures(page, 'compacted-version');
  await call('kv/deleterange', { key });
  await shows(revisions[4], 'value 4.');
  await sees(page, 'The key no longer exists.');
  await pictures(page, 'version-of-a-deleted-key');
});

test('names are found as they are shown or typed, and a short TTL is shown as it is granted', async (t) => {
  const { page, dialog, put, go, begin, press } = await workplace(t, 'root');
  for (const key of ['\\x41', 'A', '\\u{41}', 'zero\u200bwidth', '订单']) await put(`n/${key}`, 'x');
  await go('keys:n/');
  const links = page.locator('tbody td:first-child a');
  const shown = await links.allTextContents();
  assert.equal(new Set(shown).size, 5);
  for (const name of shown) {
    await go('keys:n/');
    await page.getByLabel('Name contains').fill(name);
    await sees(page, '1 matching key');
    assert.deepEqual(await links.allTextContents(), [name]);
  }
  await go('keys:n/?find=%E8%AE%A2');
  assert.deepEqual(await links.allTextContents(), ['订单']);

  await go('keys:n/');
  await begin('New key');
  await page.keyboard.type('brief');
  await dialog.getByLabel('TTL').fill('1');
  await press('Review');
  await sees(page, 'The key is deleted after 2 s');
});

test('a frozen member is not counted as up, and a screen that needs a leader says so', async (t) => {
  const [m1, m2, m3] = await cluster(t, 3, ['--unsafe-no-fsync']);
  const page = await visit(t);
  await page.goto(`${m1.url}/console/`);
  await sees(page, 'All 3 members are up');
  m3.signal('SIGSTOP');
  const health = page.locator('section', { hasText: 'no response in time' }).first();
  assert.match(await health.innerText(), /2 of 3 members are reachable/);
  await pictures(page, 'frozen');
  await m2.kill();
  await sees(page, 'This member has no leader.');
  await page.getByRole('link', { name: 'Leases', exact: true }).click();
  await sees(page, 'This screen needs a leader');
  await pictures(page, 'leases-without-a-leader');
});

test('a replica names its source, and says when it is cut off', async (t) => {
  const secret = join(await scratch(t), 'secret');
  await writeFile(secret, 'a-secret-of-at-least-16-characters');
  const [member] = await cluster(t, 1, [`--cluster-secret-file=${secret}`]);
  const standby = await replica(t, 'standby', member);
  const page = await visit(t);
  await page.goto(`${standby.url}/console/`);
  await page.getByRole('row', { name: /^\s*standby current .* m1 / }).waitFor();
  await pictures(page, 'source-of-a-replica');
  await member.kill();
  await sees(page, 'This replica is cut off');
  await sees(page, 'disconnected from its cluster');
  await pictures(page, 'cut-off-replica');
});
