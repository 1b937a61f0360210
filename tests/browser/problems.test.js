// The console in an outage: its verdict, its entries, and their commands.

import assert from 'node:assert/strict';
import { mkdtemp, rm, writeFile } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { names, paste, pictures, problems, sees, visit } from './browser.js';
import { base64, cluster, fillQuota, replica } from './members.js';

/**
 * Takes pictures in both colour schemes.
 * @param {import('./browser.js').Page} page
 * @param {string} name
 */
async function inBothSchemes(page, name) {
  for (const colorScheme of /** @type {const} */ (['dark', 'light'])) {
    await page.emulateMedia({ colorScheme });
    await pictures(page, `${name}-${colorScheme}`);
  }
}

test('an outage is the verdict, and one cause is one entry', async (t) => {
  const [m1, m2, m3] = await cluster(t, 3, ['--quota-backend-bytes=4194304', '--unsafe-no-fsync']);
  const page = await visit(t);
  await page.goto(`${m1.url}/console/`);
  await sees(page, 'No problems');
  await inBothSchemes(page, 'healthy');

  await t.test('the command of a full quota frees it, and only in this cluster', async (t) => {
    await m1.put('kept/a', 'x'.repeat(200_000));
    await m1.put('gone/a', 'x'.repeat(400_000));
    await m1.call('kv/deleterange', { key: base64('gone/a') });
    await fillQuota(m1);
    await sees(page, 'Critical: QuotaReached');
    const entry = problems(page, 'Quota');
    const command = entry.locator('.command code');
    await entry.locator('p code').getByText('cairn compact').waitFor();
    assert.equal(await entry.count(), 1);
    assert.doesNotMatch((await entry.textContent()) ?? '', /`/);
    await inBothSchemes(page, 'full-quota');
    await entry.getByRole('link', { name: 'Show what occupies the space' }).click();
    await sees(page, 'a compaction can free');
    assert.deepEqual(await names(page), ['big', 'gone/ deleted', 'kept/']);
    await pictures(page, 'largest');
    await page.goBack();
    const line = (await command.textContent()) ?? '';
    const [other] = await cluster(t, 1);
    assert.throws(() => paste(line.replaceAll(m1.url, other.url)), /Error: .*cluster/);
    paste(line);
    paste(await command.getByText('cairn alarm disarm').textContent());
    await sees(page, 'No problems');
    await m1.put('after', 'x');
  });

  await t.test('a lost quorum names the machines', async () => {
    await Promise.all([m2.kill(), m3.kill()]);
    await sees(page, 'Critical: NoLeader');
    const entry = problems(page, 'Leader|Member');
    for (const name of ['m2', 'm3']) await entry.getByText(new RegExp(`^${name}: .*peer URL`)).waitFor();
    assert.equal(await entry.count(), 1);
    await inBothSchemes(page, 'lost-quorum');
  });
});

test('a fence is the verdict on the member and on its replica', async (t) => {
  const directory = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  t.after(() => rm(directory, { recursive: true }));
  await writeFile(join(directory, 'secret'), 'a-secret-of-at-least-16-characters');
  const [member] = await cluster(t, 1, [`--cluster-secret-file=${join(directory, 'secret')}`]);
  const standby = await replica(t, 'standby', member);
  paste(`cairn replica promote --planned --fence-only --endpoints ${standby.url}`);
  const page = await visit(t);
  await page.goto(`${standby.url}/console/`);
  await sees(page, 'Critical: Fenced');
  await pictures(page, 'fenced-replica');
  const own = await visit(t);
  await own.goto(`${member.url}/console/`);
  await sees(own, 'Critical: Fenced');
  paste(await problems(own, 'Fenced').locator('.command code').textContent());
  await member.put('after', 'x');
});

test('after a restart, the holder of a lock is the client that renews its lease', async (t) => {
  const [m1, m2] = await cluster(t, 2);
  const { ID } = await m1.call('lease/grant', { TTL: 600 });
  await m1.call('lock/lock', { name: base64('job'), lease: ID });
  await m1.kill();
  await m1.start();
  const page = await visit(t);
  await page.goto(`${m1.url}/console/#locks`);
  await sees(page, 'An unknown client');
  await m2.call('lease/keepalive', { ID });
  await page.getByRole('row', { name: 'job holder A client from 127.0.0.1' }).waitFor();
});

test('a member that has died is not shown as healthy', async (t) => {
  const [member] = await cluster(t, 1);
  const page = await visit(t);
  await page.goto(`${member.url}/console/`);
  await sees(page, 'No problems');
  await member.kill();
  await sees(page, 'does not respond');
  assert.doesNotMatch(await page.locator('main').innerText(), /No problems|is up/);
  await pictures(page, 'own-member-down');
});
