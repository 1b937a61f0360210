// What an operator needs when on call: locks, permissions, links, and a cluster without a quorum.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { enableAuth, NARROW, pictures, problems, sees, signIn, visit } from './browser.js';
import { base64, cluster } from './members.js';
import { Network } from './network.js';

test('an operator is on call for a cluster with passwords', async (t) => {
  const network = new Network(t);
  const members = await cluster(
    t,
    3,
    ['--bcrypt-cost=4', '--enable-console-writes', '--election-timeout=2000', '--unsafe-no-fsync'],
    network,
  );
  const [m1, m2, m3] = members;
  const statuses = await Promise.all(members.map((member) => member.call('maintenance/status', {})));
  const ids = statuses.map(({ header }) => BigInt(header.member_id).toString(16));
  await m2.call('auth/role/add', { name: 'worker' });
  for (const [permType, key, end] of [
    ['READWRITE', 'jobs/', 'jobs0'],
    ['WRITE', 'log', ''],
    ['READ', 'm', 'p'],
    ['READ', 'x', '\0'],
  ]) {
    await m2.call('auth/role/grant', { name: 'worker', perm: { permType, key: base64(key), range_end: base64(end) } });
  }
  await m2.call('auth/user/add', { name: 'bob', password: 'b' });
  await m2.call('auth/user/grant', { user: 'bob', role: 'worker' });
  await enableAuth(m2);
  const { token: bob } = await m2.call('auth/authenticate', { name: 'bob', password: 'b' });
  const { token: root } = await m2.call('auth/authenticate', { name: 'root', password: 'r' });
  const page = await visit(t);
  const dialog = page.getByRole('dialog');
  const row = (/** @type {RegExp} */ name) => page.getByRole('row', { name });
  const go = (/** @type {string} */ name) => page.getByRole('link', { name, exact: true }).click();
  await page.goto(`${m1.url}/console/#users`);
  await signIn(page, 'root', 'r');

  await t.test('root sees users, roles and their ranges, and other users do not', async () => {
    await row(/bob worker/).waitFor();
    assert.deepEqual(await page.locator('tbody tr').allInnerTexts(), [
      ...['ann\treader', 'bob\tworker', 'root\troot', 'reader\tread\tprefix shop/', 'root\teverything\tall keys'],
      ...['worker\tread, write\tprefix jobs/', '\twrite\tkey log', '\tread\tfrom m to before p', '\tread\tfrom x on'],
    ]);
    await pictures(page, 'users');
    await go('ann');
    await row(/bob/).waitFor({ state: 'detached' });
    assert.deepEqual(await page.locator('tbody tr').allInnerTexts(), ['ann\treader', 'reader\tread\tprefix shop/']);
    const headers = { 'Cairn-Console': '1', 'Grpc-Metadata-Token': bob };
    const response = await fetch(`${m1.url}/console/api/auth/user/list`, { method: 'POST', headers, body: '{}' });
    assert.equal(response.status, 403);
  });

  await t.test('a lock names its clients on other members, and passes on when its lease is revoked', async () => {
    const name = base64('jobs/nightly');
    const { ID: lease } = await m2.call('lease/grant', { TTL: 600 }, bob);
    await m2.call('lock/lock', { name, lease }, bob);
    const second = await m3.call('lease/grant', { TTL: 600 }, root);
    const waiting = m3.call('lock/lock', { name, lease: second.ID }, root);
    await go('Locks');
    await row(/waiting \(1\) root from 127.0.0.1 (now|\d.* ago)/).waitFor();
    await pictures(page, 'lock-holders');
    await row(/jobs\/nightly holder bob from 127.0.0.1 (now|\d.* ago)/)
      .getByRole('button')
      .click();
    await sees(page, 'bob from 127.0.0.1 holds jobs/nightly with this lease.');
    await sees(page, 'Revoking the lease deletes 1 key.');
    await m2.call('kv/put', { key: base64('jobs/state'), lease }, bob);
    await dialog.getByRole('button', { name: 'Revoke' }).click();
    await sees(page, 'Nothing was written');
    assert.equal(await dialog.locator('pre').textContent(), `jobs/nightly/${BigInt(lease).toString(16)}\njobs/state`);
    await pictures(page, 'revoke');
    await dialog.getByRole('button', { name: 'Revoke' }).click();
    await waiting;
    await row(/holder root/).waitFor();
    await go(BigInt(second.ID).toString(16));
    await sees(page, 'unless it is renewed');
    await pictures(page, 'lease');
    await page.getByRole('button', { name: 'Revoke' }).click();
    await sees(page, 'deletes 1 key');
    await m3.call('lease/revoke', { ID: second.ID }, root);
    await dialog.getByRole('button', { name: 'Revoke' }).click();
    await sees(page, 'already expired or been revoked');
    await dialog.getByRole('button', { name: 'Cancel' }).click();
  });

  await t.test('a user without root sees no state of a member that it cannot know', async (t) => {
    const page = await visit(t);
    await page.goto(`${m1.url}/console/#cluster`);
    await signIn(page, 'bob', 'b');
    await sees(page, 'voting member');
    assert.doesNotMatch(await page.locator('main').innerText(), /follower/);
    await pictures(page, 'members-without-root');
  });

  await t.test('a cut link is not a member that is down', async () => {
    // Only m1 asks for reports, which do not name their sender.
    network.cut(2, new RegExp(`x-server-from: ${ids[0]}|/members/report`));
    network.cut(0, new RegExp(`x-server-from: ${ids[2]}`));
    await go('Cluster');
    const link = problems(page, 'MemberDisconnected').filter({ hasText: 'The link from m1 to m3 is down' });
    await link.getByText(/^m3: .*peer URL/).waitFor();
    await sees(page, 'All 3 members are up.');
    await row(/m1 and m2 connected [\d.]+ ms/).waitFor();
    await page.setViewportSize(NARROW);
    await row(/m1 and m3 cut lost /).scrollIntoViewIfNeeded();
    await pictures(page, 'links');
  });

  await t.test('without a quorum, a session outlasts a reload, and shows since when members are down', async () => {
    const before = Date.now();
    await Promise.all([m2.kill(), m3.kill()]);
    await page.reload();
    await sees(page, 'There is no leader.');
    const since = Date.parse(
      (await row(/m2 unreachable/)
        .locator('time')
        .getAttribute('datetime')) ?? '',
    );
    assert.ok(before - 1000 <= since && since <= Date.now());
    assert.equal(await page.evaluate('sessionStorage.length'), 0);
    await pictures(page, 'down-since');
  });

  await t.test('going back to the page needs a sign-in, which names the missing members', async () => {
    await page.goto(`${m1.url}/version`);
    await page.goBack();
    const text = (await dialog.getByText('lost the quorum').textContent()) ?? '';
    assert.deepEqual(
      ids.map((id) => text.includes(id)),
      [false, true, true],
    );
    assert.equal(await page.getByRole('table').count(), 0);
    await pictures(page, 'sign-in-without-quorum');
  });
});
