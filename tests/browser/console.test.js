// A browser uses the console as operators do. The suite `console` runs this.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdtemp, rm, writeFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { connect } from 'node:http2';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import {
  browser,
  enableAuth,
  NARROW,
  names,
  paste,
  picture,
  pictures,
  problems,
  sees,
  signIn,
  TIMEOUT,
  visit,
  WIDE,
} from './browser.js';
import { BINARY, base64, cluster, freePorts, replica } from './members.js';
import { nginx, OPERATOR } from './nginx.js';
import { COMPRESSED, networkPolicy, pod, secret } from './objects.js';

const SCHEMES = /** @type {const} */ (['light', 'dark']);

test('an operator looks at a cluster through a follower', async (t) => {
  // The leader must stay the same on a busy machine.
  const members = await cluster(t, 3, ['--election-timeout=3000']);
  const { leader } = await members[0].call('maintenance/status', {});
  const list = await members[0].call('cluster/member/list', {});
  const first = list.members.find((/** @type {{ ID: string }} */ { ID }) => ID === leader).name;
  const leading = members[Number(first.slice(1)) - 1];
  const [follower, other] = members.filter((member) => member !== leading);
  const console = `${follower.url}/console/`;

  for (let from = 0; from < 3000; from += 100) {
    const puts = Array.from({ length: 100 }, (_, at) => {
      const number = String(from + at).padStart(4, '0');
      return { request_put: { key: base64(`/shop/orders/${number}`), value: base64('x'.repeat(from / 100)) } };
    });
    await leading.call('kv/txn', { success: puts });
  }
  await leading.put('/shop/orders/zz-big', 'x'.repeat(90_000));
  for (const number of [1, 2, 3]) await leading.put(`session:${number}`, 'x');
  await leading.put('/registry/secrets/default/db', secret('hunter2'));
  await leading.put('/registry/secrets/default/db', secret('hunter3'));
  const markup = '<script>window.hit = 1</script>';
  await leading.put(markup, '<img src=x onerror="window.hit = 1">');
  await leading.put('/registry/pods/default/web', pod('nginx:1.27'));
  await leading.put('/registry/pods/default/web', pod('nginx:1.28'));
  await leading.put('/settings', '{"big":12345678901234567890,"hosts":["a"]}');
  const page = await visit(t);

  await t.test('the address alone leads there, and the cluster is what it shows first', async () => {
    await page.goto(follower.url);
    assert.equal(page.url(), console);
    await sees(page, `All 3 members are up. The leader is ${first}.`);
    const table = page.getByRole('table', { name: 'Members' });
    assert.equal(await table.getByRole('row').count(), 4);
    assert.doesNotMatch((await table.textContent()) ?? '', /–/, 'every member has its lag and its sizes');
    await sees(page, 'No backups are written');
    assert.equal(await page.getByRole('heading', { name: /History|Tenants/ }).count(), 0, 'neither is switched on');
    assert.match(
      (await page.locator('footer code').textContent()) ?? '',
      /^cairn status --endpoints \S+ --cluster \w+$/,
    );
    for (const role of /** @type {const} */ (['banner', 'navigation', 'main', 'contentinfo'])) {
      assert.equal(await page.getByRole(role).count(), 1, role);
    }
  });

  await t.test('keys are folders, a hundred rows at a time', async () => {
    await page.goto(`${console}#keys:/shop/orders/`);
    await sees(page, '3,001 keys');
    assert.equal((await names(page)).length, 100);
    await page.getByRole('link', { name: 'Next 100' }).click();
    await page.getByRole('link', { name: '0100', exact: true }).waitFor();
    await page.getByRole('link', { name: 'Largest first' }).click();
    await page.locator('tbody tr:first-child').getByText('zz-big').waitFor();
    await page.getByRole('link', { name: 'All keys' }).click();
    await page.getByRole('link', { name: 'session:', exact: true }).waitFor();
    await page.getByRole('link', { name: 'Largest single keys' }).click();
    await page.locator('tbody tr:first-child').getByText('/shop/orders/zz-big').waitFor();
  });

  await t.test('keys are found by a prefix, and by a part of their name', async () => {
    await page.keyboard.press('/');
    await page.keyboard.type('RDERS/299');
    await sees(page, '10 matching keys');
    assert.equal((await names(page)).length, 10);
    await page.getByLabel('Name contains').fill('');
    await page.getByLabel('Prefix').fill('/shop/orders/29');
    await sees(page, '100 keys');
    assert.match(page.url(), /#keys:\/shop\/orders\/29$/);
    await page.getByLabel('Prefix').fill('/nothing');
    await sees(page, 'No key has this prefix');
  });

  await t.test('deleted keys are marked', async () => {
    for (const key of ['/old/a', '/old/b']) await leading.put(key, 'x');
    await leading.call('kv/deleterange', { key: base64('/old/'), range_end: base64('/old0') });
    await page.goto(`${console}#keys:/old/`);
    await sees(page, '0 keys');
    assert.deepEqual(await names(page), ['a deleted', 'b deleted']);
    assert.doesNotMatch((await page.locator('main').textContent()) ?? '', /NaN/);
    await leading.put('cairn-check/1/reads', 'x');
    await leading.call('kv/deleterange', { key: base64('cairn-check/1/reads') });
    await page.goto(`${console}#keys`);
    await page.getByRole('link', { name: '/shop/' }).waitFor();
    await page.getByRole('link', { name: 'Sizes and deleted keys' }).click();
    await sees(page, '/old/ deleted');
    assert.doesNotMatch((await names(page)).join(), /cairn-check/);
  });

  await t.test('the log names the author of a deletion, and the command that undoes it', async () => {
    await page.getByRole('link', { name: 'Recent changes' }).click();
    const entry = page.getByRole('listitem').filter({ hasText: 'A client from 127.0.0.1 deleted 2 keys under /old/' });
    await entry.getByText('Details and undo').click();
    const command = (await entry.locator('code').textContent()) ?? '';
    assert.match(
      command,
      /^cairn undo \/old\/ --to \d+ --seen \d+ --plan [0-9a-f]{8} --include-leased --endpoints \S+ --cluster \w+$/,
    );
    await leading.put('/old/c', 'x');
    await page.getByRole('link', { name: '/old/c' }).waitFor();
    assert.deepEqual(await page.locator('details[open] code').allTextContents(), [command], 'the open entry stays');
    await pictures(page, 'log');
  });

  await t.test('markup in keys and values is text', async () => {
    await page.goto(`${console}#keys:%3Cscript`);
    await page.getByRole('link', { name: 'window.hit' }).click();
    await sees(page, '<img src=x onerror="window.hit = 1">');
    await page.getByRole('heading', { name: markup }).waitFor();
    assert.equal(await page.evaluate('window.hit'), undefined);
    assert.equal(await page.locator('main img, main script').count(), 0);
  });

  await t.test('a value is shown as what it is, and as it was', async () => {
    await page.goto(`${console}#key:/registry/pods/default/web`);
    await sees(page, 'kind: Pod');
    const object = await page.locator('pre').textContent();
    assert.match(object ?? '', /metadata:\n {2}labels:\n {4}app: web\n {4}tier: front\n {2}name: web\n/);
    assert.match(object ?? '', /containers:\n {2}- command:\n {4}- nginx\n {4}- -g\n {4}image: nginx:1.28\n/);
    await page.getByRole('link', { name: /^Changes since/ }).click();
    await page.getByRole('deletion').getByText('nginx:1.27').waitFor();
    await page.getByRole('insertion').getByText('nginx:1.28').waitFor();
    await page.goto(`${console}#key:/settings`);
    await sees(page, '"big"');
    const json = '{\n  "big": 12345678901234567890,\n  "hosts": [\n    "a"\n  ]\n}';
    assert.equal(await page.locator('pre').textContent(), json);
  });

  await t.test('an empty rule of a network policy is visible', async () => {
    for (const hasEmptyRule of [false, true]) await leading.put('/registry/policy', networkPolicy(hasEmptyRule));
    await page.goto(`${console}#key:/registry/policy?as=diff`);
    await page.getByRole('insertion').getByText('- {}').waitFor();
  });

  await t.test('secrets are hidden until the user asks for them', async () => {
    const place = `${console}#key:/registry/secrets/default/db`;
    await page.goto(`${place}?as=bytes`);
    await sees(page, 'password: (hidden, 7 bytes)');
    assert.doesNotMatch((await page.locator('main').textContent()) ?? '', /hunter|aHVudGVy|Hex/);
    await page.getByRole('link', { name: /^Changes since/ }).click();
    await page.getByRole('insertion').getByText('password: (hidden, 7 bytes, changed)').waitFor();
    await page.getByRole('button', { name: 'Show secrets' }).click();
    await page.getByRole('insertion').getByText(base64('hunter3')).waitFor();
    await page.getByRole('link', { name: 'All keys' }).click();
    await page.getByRole('heading', { name: 'Keys' }).waitFor();
    await page.goto(place);
    await sees(page, 'password: (hidden, 7 bytes)');
  });

  await t.test('more tabs than a browser has connections all load', async () => {
    const tabs = [];
    for (let number = 0; number < 7; number++) {
      const tab = await page.context().newPage();
      tabs.push(tab);
      await tab.goto(`${console}#key:/shop/orders/000${number}`);
      await sees(tab, '(empty)');
    }
    for (const tab of tabs) await tab.close();
  });

  await t.test('changes appear as they happen', async () => {
    await page.goto(`${console}#key:/settings`);
    await sees(page, '"big"');
    assert.equal(await page.getByRole('button', { name: /Edit|Delete/ }).count(), 0, 'writes are off');
    await leading.put('/settings', 'new');
    await page.locator('pre').getByText('new', { exact: true }).waitFor();
    await leading.call('kv/deleterange', { key: base64('/settings') });
    await sees(page, 'Deleted');
    await page.getByRole('deletion').getByText('new').waitFor();
  });

  await t.test('leases and locks say who holds and who waits', async () => {
    const { ID } = await leading.call('lease/grant', { TTL: 600 });
    const lease = BigInt(ID).toString(16);
    await leading.put('/session', 'alive', { lease: ID });
    await leading.call('lock/lock', { name: base64('upkeep'), lease: ID });
    const waiting = await leading.call('lease/grant', { TTL: 600 });
    const lock = leading.call('lock/lock', { name: base64('upkeep'), lease: waiting.ID });
    await page.goto(`${console}#locks`);
    await page
      .getByRole('row', { name: new RegExp(`upkeep holder A client from 127.0.0.1 .* ${lease} \\d+ min`) })
      .waitFor();
    await page.getByRole('row', { name: 'waiting (1)' }).waitFor();
    assert.equal(await page.getByRole('button', { name: 'Revoke' }).count(), 0, 'writes are off');
    await page.getByRole('link', { name: lease, exact: true }).click();
    await page.getByRole('link', { name: '/session' }).waitFor();
    await page.goto(`${console}#leases`);
    await sees(page, '2 leases');
    await page.getByRole('row', { name: lease }).getByRole('link', { name: '/session' }).waitFor();
    await page.goto(`${console}#keys:/session`);
    await page.getByRole('row', { name: /session alive \d+ min/ }).waitFor();
    await leading.call('lease/revoke', { ID });
    await lock;
  });

  await t.test('the load on other members is in Top', async (t) => {
    // Only the last seconds count, so a client reads all the time.
    const reader = setInterval(() => leading.call('kv/range', { key: base64('/session') }), 200);
    t.after(() => clearInterval(reader));
    await page.goto(`${console}#top`);
    await page.getByRole('link', { name: 'Method' }).click();
    await page.getByRole('row', { name: /KV\/Range/ }).waitFor();
    await page.getByRole('link', { name: 'Key', exact: true }).click();
    await page.getByRole('link', { name: '/session' }).waitFor();
    await sees(page, 'Per second on 3 members');
    await picture(page, 'hottest-keys');
  });

  await t.test('the errors and the watchers of other members are in Slow and Clients', async (t) => {
    const watching = new AbortController();
    t.after(() => watching.abort());
    const create_request = { key: base64('/shop/'), range_end: base64('/shop0') };
    await fetch(`${leading.url}/v3/watch`, {
      method: 'POST',
      body: JSON.stringify({ create_request }),
      signal: watching.signal,
    });
    await page.goto(`${console}#clients`);
    await page.getByRole('link', { name: '/shop/*' }).waitFor();
    await pictures(page, 'clients');
    await page.getByLabel('Watching key or prefix').fill('/shop/orders/1');
    await sees(page, '1 connection with 1 watch.');
    for (let attempt = 0; attempt < 10; attempt++)
      await leading.call('kv/put', { key: base64('/session'), lease: 404 }).catch(() => {});
    await page.goto(`${console}#slow`);
    await page.getByRole('list', { name: 'Causes' }).getByText('requested lease not found').waitFor();
    await pictures(page, 'slow');
  });

  await t.test('all of it works by keyboard', async () => {
    await page.goto(`${console}#cluster`);
    await page.reload();
    await sees(page, 'All 3 members are up');
    await page.keyboard.press('Tab');
    await page.keyboard.press('Enter');
    const focused = () => page.evaluate('document.activeElement.textContent');
    assert.equal(await focused(), 'Cluster');
    await page.getByRole('link', { name: 'Keys', exact: true }).focus();
    await page.keyboard.press('Enter');
    await page.getByRole('heading', { name: 'Keys' }).waitFor();
    assert.equal(await focused(), 'Keys');
  });

  await t.test('every screen fits a telephone', async (t) => {
    const places = {
      cluster: 'cluster',
      keys: 'keys:/shop/orders/',
      key: 'key:/registry/pods/default/web',
      changes: 'key:/registry/pods/default/web?as=diff',
      secret: 'key:/registry/secrets/default/db',
      search: 'keys?find=web',
      root: 'keys',
      top: 'top?by=method',
      slow: 'slow',
      clients: 'clients',
      leases: 'leases',
      locks: 'locks',
    };
    // The others only matter to those who look at the pictures.
    const [schemes, sizes] = process.env.CAIRN_PICTURES ? [SCHEMES, [WIDE, NARROW]] : [SCHEMES.slice(1), [NARROW]];
    for (const colorScheme of schemes) {
      for (const viewport of sizes) {
        const page = await visit(t, { viewport, colorScheme });
        for (const [name, place] of Object.entries(places)) {
          await page.goto('about:blank');
          await page.goto(`${console}#${place}`);
          await page.locator('h1').waitFor();
          assert.ok(await page.evaluate('document.documentElement.scrollWidth <= innerWidth'), `${name} is too wide`);
          await picture(page, `${name}-${colorScheme}-${viewport.width}`);
        }
      }
    }
  });

  await t.test('frozen and dead members are named, and old data is marked', async () => {
    await page.goto(`${console}#cluster`);
    other.signal('SIGSTOP');
    await sees(page, '2 of 3 members are reachable.');
    await sees(page, 'no response in time');
    await other.kill();
    await sees(page, 'cannot connect');
    await page.getByRole('row', { name: 'unreachable' }).waitFor();
    const dead = `m${members.indexOf(other) + 1}`;
    await problems(page, 'MemberDisconnected').locator('.title').getByText(dead, { exact: true }).waitFor();
    await pictures(page, 'member-down');
    await page.goto(`${console}#top`);
    await sees(page, 'These figures do not include member m');
    await pictures(page, 'top-member-down');
    await page.goto(`${console}#log`);
    await sees(page, 'A client from 127.0.0.1');
    await pictures(page, 'log-member-down');
    await leading.kill();
    await page.goto(`${console}#keys`);
    await sees(page, 'This member has no leader.');
    await page.getByRole('table', { name: 'Keys' }).waitFor();
    await page.goto(`${console}#cluster`);
    await sees(page, 'Unknown: only the leader writes backups');
    await pictures(page, 'no-leader');
    await follower.kill();
    await sees(page, `${new URL(follower.url).host} does not respond.`);
    await Promise.all(members.map((member) => member.start()));
    await sees(page, /All 3 members are up. The leader/);
    await page.locator('#notice').waitFor({ state: 'hidden' });
  });
});

test('the memory budget names a client that was refused', async (t) => {
  const [member] = await cluster(t, 1, ['--memory-limit=64MiB', '--unsafe-no-fsync']);
  const page = await visit(t);
  await page.goto(`${member.url}/console/#cluster`);
  await page.getByText('Memory budget', { exact: true }).click();
  await page.getByRole('table', { name: 'Memory budget' }).getByText('43 MiB').waitFor();
  await sees(page, 'No request waits');
  const session = connect(member.url).on('error', () => {});
  t.after(() => session.destroy());
  const headers = { ':method': 'POST', ':path': '/etcdserverpb.KV/Put', 'content-type': 'application/grpc' };
  // Nothing is refused until memory is short, and keys stay in memory. This begins a put of a key of 1,000,000 bytes.
  const beginning = Buffer.from('00000f42440ac0843d', 'hex');
  for (let key = 0; key < 56; key++) {
    const put = session.request(headers).resume();
    await once(put.end(Buffer.concat([beginning, Buffer.alloc(1_000_000, key)])), 'close');
  }
  // Puts of 1 MB that never arrive: the first ones hold the budget, the next ones fill the queue, and the rest are refused.
  for (let call = 0; call < 100; call++) {
    const put = session.request(headers).on('error', () => {});
    put.write(Buffer.from([0, 0, 0x10, 0, 0]));
  }
  await sees(page, /requests of 127.0.0.1:\d+ were refused/);
  const clients = page.getByRole('table', { name: 'Clients over the budget' });
  await clients.getByText(/127.0.0.1:\d+/).waitFor();
  await page.setViewportSize(NARROW);
  await clients.scrollIntoViewIfNeeded();
  await pictures(page, 'budget');
});

test('replicas are shown below their sources, and one that stops is not current', async (t) => {
  const directory = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  t.after(() => rm(directory, { recursive: true }));
  await writeFile(join(directory, 'secret'), 'a-secret-of-at-least-16-characters');
  const [member] = await cluster(t, 1, [`--cluster-secret-file=${join(directory, 'secret')}`]);
  const upper = await replica(t, 'upper', member);
  const lower = await replica(t, 'lower', upper);
  const page = await visit(t);
  await page.goto(`${member.url}/console/#cluster`);
  const row = (/** @type {RegExp} */ name) => page.getByRole('row', { name }).waitFor();
  await row(/^\s*upper current .* m1 /);
  await row(/^\s*lower current .* upper /);
  await row(/^\s*lower current .* \d+\.\d+\.\d+ /);

  await t.test('the authors of writes through other processes are known, and can be searched', async (t) => {
    const { ID } = await lower.call('lease/grant', { TTL: 600 });
    await lower.call('lock/lock', { name: base64('jobs'), lease: ID });
    await member.put('through-m1', '');
    const other = await visit(t);
    await other.goto(`${upper.url}/console/#locks`);
    await other.getByRole('row', { name: /jobs holder A client from 127.0.0.1/ }).waitFor();
    await pictures(other, 'replica-locks');
    await other.goto(`${upper.url}/console/#log`);
    await sees(other, 'A client from 127.0.0.1 created through-m1');
    await pictures(other, 'replica-log');
    await other.getByLabel('Author').fill('ann');
    await sees(other, 'has no matching change');
    assert.match((await other.locator('footer code').textContent()) ?? '', /^cairn log --author ann /);
    await other.getByLabel('Author').fill('127.0.0.1');
    await sees(other, 'created through-m1');
  });

  await t.test('a replica compares its settings with those of all others', async (t) => {
    await lower.kill();
    lower.flags.push('--max-txn-ops=256');
    await lower.start();
    const other = await visit(t);
    await other.goto(`${lower.url}/console/#settings`);
    await other.getByRole('row', { name: /--max-txn-ops differs m1, upper 128 \(default\)/ }).waitFor();
    await other.getByRole('row', { name: /lower 256/ }).waitFor();
    await pictures(other, 'settings');
    assert.equal(await other.getByText('--max-request-bytes').count(), 0);
    await other.getByRole('link', { name: 'All', exact: true }).click();
    await sees(other, '--max-request-bytes');
  });

  await lower.kill();
  await row(/^\s*lower not current /);
  const dead = problems(page, 'ReplicaBehind').locator('.title');
  await dead.getByText('lower', { exact: true }).waitFor();
  assert.doesNotMatch((await dead.textContent()) ?? '', /reported by/);
  await pictures(page, 'replicas');
  const own = await visit(t);
  await own.goto(`${upper.url}/console/#cluster`);
  await sees(own, 'This is the replica upper, which is current.');
  await pictures(own, 'replica');
});

test('tenants are listed fullest first, with the refusals of all members', async (t) => {
  const members = await cluster(t, 3, ['--election-timeout=3000', '--unsafe-no-fsync']);
  const [member] = members;
  const QUOTA = 1 << 20;
  /** @type {(name: string, percent: number) => Promise<void>} */
  const create = async (name, percent) => {
    await member.call('inspect/tenant', { name, prefix: base64(`/${name}/`), quota: QUOTA });
    if (percent) await member.put(`/${name}/data/a`, 'x'.repeat(Math.ceil((QUOTA * percent) / 100)));
  };
  await create('blog', 79);
  await create('shop', 80);
  for (const one of members) await assert.rejects(one.put('/shop/b', 'x'.repeat(QUOTA / 2)), /space exceeded/);
  const page = await visit(t);
  const console = `${member.url}/console/`;
  const rows = page.getByRole('table', { name: 'Tenants' }).locator('tbody tr');
  const warnings = problems(page, 'Tenant');

  await t.test('the warning begins at 80 %, and appears once', async () => {
    await page.goto(console);
    await sees(page, 'Tenant shop has used 80%');
    assert.equal(await warnings.count(), 1);
    const cells = (/** @type {number} */ row) => rows.nth(row).getByRole('cell').allTextContents();
    assert.deepEqual(await cells(0), ['shop', '/shop/', '819 KiB', '1.0 MiB', '80 %', '3']);
    assert.deepEqual(await cells(1), ['blog', '/blog/', '809 KiB', '1.0 MiB', '79 %', '0']);
    assert.deepEqual(await rows.locator('.bad').allTextContents(), ['80 %']);
  });

  await t.test('a folder has the quota of its tenant', async () => {
    await page.getByRole('link', { name: 'shop', exact: true }).click();
    await sees(page, 'Tenant shop (/shop/) has used 80 % of its quota of 1.0 MiB.');
    await pictures(page, 'quota');
    await page.getByRole('link', { name: 'All keys' }).click();
    await page.getByRole('link', { name: '/blog/' }).waitFor();
    assert.equal(await page.getByText('of its quota').count(), 0);
  });

  await t.test('of a thousand, the first screen has the fullest', async () => {
    for (let from = 2; from < 1000; from += 50) {
      const numbers = Array.from({ length: Math.min(50, 1000 - from) }, (_, at) => from + at);
      await Promise.all(numbers.map((number) => create(`team-${number}`, number < 7 ? 90 + number : 0)));
    }
    await page.goto(`${console}#cluster`);
    await sees(page, 'All 1,000 tenants');
    assert.equal(await rows.count(), 10);
    assert.equal(await warnings.count(), 3);
    await page.getByText('3 more problems of the same kinds').click();
    await sees(page, 'Tenant team-6 has used 96%');
    await rows.last().scrollIntoViewIfNeeded();
    await pictures(page, 'fullest-tenants');
    await page.getByRole('link', { name: 'All 1,000 tenants' }).click();
    await rows.nth(999).waitFor();
    await pictures(page, 'tenants');
  });
});

test('root reads kept history, and other users what is not compacted for them', async (t) => {
  const [member] = await cluster(t, 1, ['--keep-history=6h', '--bcrypt-cost=4']);
  const page = await visit(t);
  const console = `${member.url}/console/`;
  const { header } = await member.put('shop/web', pod('nginx:1.26'));
  await page.goto(console);
  await sees(page, 'The cluster keeps 6 h of history.');
  await sees(page, 'Reaches back to the first revision.');
  const erase = JSON.stringify({ revision: header.revision, physical: true });
  const asTool = { 'Grpc-Metadata-Cairn-Kept-History': 'true' };
  assert.ok((await fetch(`${member.url}/v3/kv/compaction`, { method: 'POST', headers: asTool, body: erase })).ok);
  await member.put('shop/web', pod('nginx:1.27'));
  await member.put('shop/web', pod('nginx:1.28'));
  const { revision } = (await member.put('other', 'x')).header;
  await member.call('kv/compaction', { revision });
  const old = { key: base64('shop/web'), revision: header.revision };
  await assert.rejects(member.call('kv/range', old), /has been compacted/);

  await t.test('the first screen has its reach, and why that is short', async () => {
    await sees(page, `Clients see the history as compacted at revision ${revision}.`);
    await sees(page, `Reaches back to revision ${header.revision}`);
    await sees(page, /Less history is kept than --keep-history asks for: .*--physical/);
    await pictures(page, 'history');
  });

  await t.test("the console's ranges read it", async () => {
    const read = `import('./api.js').then(({ call }) => call('kv/range', ${JSON.stringify(old)}))`;
    assert.equal(await page.evaluate(`${read}.then(({ kvs }) => kvs[0].value)`), base64(pod('nginx:1.26')));
  });

  await enableAuth(member);

  await t.test('a user sees an object that was last written below its floor', async () => {
    await page.goto(`${console}#key:shop/web`);
    await signIn(page, 'ann', 'a');
    await page.locator('pre').getByText('image: nginx:1.28').waitFor();
    assert.deepEqual(await names(page), [String(Number(revision) - 1)]);
    const { token } = await member.call('auth/authenticate', { name: 'root', password: 'r' });
    await member.call('kv/put', { key: old.key, value: base64(pod('nginx:1.29')) }, token);
    await page.locator('pre').getByText('image: nginx:1.29').waitFor();
    await page.getByRole('link', { name: /^Changes since/ }).click();
    await page.getByRole('deletion').getByText('image: nginx:1.28').waitFor();
    await page.goto(`${console}#key:shop/web?rev=${revision}`);
    await sees(page, `At revision ${Number(revision) - 1}`);
    await page.locator('pre').getByText('image: nginx:1.28').waitFor();
  });

  await t.test('root sees the versions below it', async () => {
    await page.goto(`${console}#key:shop/web?rev=${Number(header.revision) + 1}&as=diff`);
    await page.getByRole('button', { name: 'Sign out' }).click();
    await signIn(page, 'root', 'r');
    await page.getByRole('deletion').getByText('image: nginx:1.26').waitFor();
    await page.getByRole('insertion').getByText('image: nginx:1.27').waitFor();
  });
});

test('printed commands work when they are pasted', async (t) => {
  const [member] = await cluster(t, 1);
  const keys = ["-it's/a", "-it's/b", 'other'];
  const live = await member.call('lease/grant', { TTL: 600 });
  for (const key of keys) await member.put(key, 'first', { lease: key === keys[0] ? live.ID : undefined });
  await member.put('other', 'second');
  await member.call('auth/user/add', { name: 'ann', options: { no_password: true } });
  await member.call('kv/deleterange', { key: base64('-'), range_end: base64('.') });
  const { ID } = await member.call('lease/grant', { TTL: 600 });
  await member.put('leased', 'first', { lease: ID });
  await member.call('lease/revoke', { ID });
  const page = await visit(t);
  await page.goto(`${member.url}/console/#log`);
  await sees(page, 'deleted 2 keys');
  const [revocation, , deletion, change] = await page.locator('details .command code').allTextContents();
  const confirmed = (/** @type {string} */ line) => line.replace('cairn undo', 'cairn undo --yes');
  assert.throws(() => paste(confirmed(revocation)), /the lease is gone/);
  for (const line of [`${revocation} --without-lease`, deletion, change]) paste(confirmed(line));
  for (const key of [...keys, 'leased']) {
    assert.equal((await member.call('kv/range', { key: base64(key) })).kvs[0].value, base64('first'), key);
  }
  for (const [place, command, output] of [
    ['cluster', 'status', 'm1'],
    ['keys:-it', 'ls -l', "-it's/"],
    ['keys?by=name', 'du --depth', 'other'],
    ['keys?by=keys', 'du --largest', 'other'],
    ['keys:-it?find=/b', 'find', "-it's/b"],
    ['key:other?rev=5', 'get', 'second'],
    ['key:other?as=diff', 'history', 'changed'],
    ['log:other', 'log', 'other'],
    ['users', 'user list', 'ann'],
  ]) {
    await page.goto(`${member.url}/console/#${place}`);
    const printed = paste(await page.locator('footer code').getByText(`cairn ${command}`).textContent());
    assert.ok(printed.includes(output), `${place}: ${printed}`);
  }
});

test('a printed command names the user and the namespace as they were typed', async (t) => {
  const [member] = await cluster(t, 1, ['--bcrypt-cost=4']);
  const names = ['rené', 'Ольга', "it's $HOME"];
  for (const name of names) {
    await member.call('auth/user/add', { name, password: 'a' });
    await member.call('auth/user/grant', { user: name, role: 'root' });
  }
  await enableAuth(member);
  for (const name of names) {
    const page = await visit(t);
    await page.goto(`${member.url}/console/#log?${new URLSearchParams({ namespace: name })}`);
    await signIn(page, name, 'a');
    const line = await page.locator('footer code').getByText('--user').textContent();
    const words = paste(`printf '%s\\n' ${line}`).split('\n');
    for (const flag of ['--user', '--namespace']) assert.equal(words[words.indexOf(flag) + 1], name, `${line}`);
  }
});

test('the first screen has the restorable range, and the log finds a deletion among heartbeats', async (t) => {
  const backups = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  const [member] = await cluster(t, 1, [`--backup-url=file://${backups}`, '--enable-console-writes']);
  t.after(() => rm(backups, { recursive: true, force: true }));
  await member.put('/registry/namespaces/shop', '{"a":1,"b":2}');
  const page = await visit(t);
  await page.goto(`${member.url}/console/#cluster`);
  await sees(page, /Restorable from .* up to/);
  await sees(page, /Revisions \d+ to \d+\. .*restore drill/);
  const charts = await page.getByRole('region', { name: 'The last 5 minutes' }).boundingBox();
  assert.ok(charts && charts.y + charts.height < WIDE.height, 'the charts are on the first screen');

  await page.goto(`${member.url}/console/#key:/registry/namespaces/shop`);
  await page.getByRole('button', { name: 'Edit' }).click();
  await page.getByRole('dialog').getByLabel('Value').fill('{"a":1,"b":3}');
  await page.getByRole('button', { name: 'Review' }).click();
  await page.getByRole('dialog').getByRole('insertion').waitFor();
  assert.deepEqual(await page.getByRole('dialog').getByRole('insertion').allTextContents(), ['+   "b": 3\n']);
  page.once('dialog', (question) => question.accept());

  await member.call('kv/deleterange', { key: base64('/registry/namespaces/shop') });
  for (let beat = 0; beat < 55; beat++) await member.put('/registry/leases/kube-node-lease/a', 'x');
  await page.goto(`${member.url}/console/#log`);
  const entries = page.getByRole('list', { name: 'Changes' }).locator('> li');
  await page.getByRole('link', { name: 'Hide Leases and Events' }).click();
  await page.getByLabel('Kubernetes namespace').waitFor();
  await page.getByText('kube-node-lease').first().waitFor({ state: 'detached' });
  await sees(page, 'created /registry/namespaces/shop');
  assert.equal(await entries.count(), 2);
  await page.getByRole('link', { name: 'Only deletions' }).click();
  await entries.nth(1).waitFor({ state: 'detached' });
  assert.match((await entries.locator('code').textContent()) ?? '', /^cairn undo --namespace shop --to 2 --seen 3 /);
  await page.locator('footer code').getByText('--exclude /registry/events/ --deletions').waitFor();
  await pictures(page, 'deletions');
});

test('the header names the cluster, the log folds a busy key, and a key has one size', async (t) => {
  const [member] = await cluster(t, 1, ['--unsafe-no-fsync']);
  const { header } = await member.put('quiet', 'x'.repeat(28));
  for (let beat = 0; beat < 120; beat++) await member.put(`busy-${beat % 2}`, 'x');
  const page = await visit(t);
  await page.goto(`${member.url}/console/#log`);
  await sees(page, 'created quiet');
  const where = `${new URL(member.url).host}Cluster ${BigInt(header.cluster_id).toString(16)}`;
  await page.getByRole('banner').getByText(where).waitFor();
  const entries = page.getByRole('list', { name: 'Changes' }).locator('> li');
  assert.equal(await entries.count(), 5);
  assert.ok(await page.getByLabel('Kubernetes namespace').isHidden());
  await pictures(page, 'folded');
  await entries.first().getByRole('link', { name: 'and 58 times before' }).click();
  await entries.nth(49).waitFor();
  await page.goto(`${member.url}/console/#keys:quiet`);
  await page.getByRole('row', { name: '28 B' }).getByRole('link').click();
  await sees(page, '28 B, version 1');
});

test('a compressed object is shown, and a deleted definition has its own undo command', async (t) => {
  const [member] = await cluster(t, 1);
  const definition = '/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com';
  await member.put('db', COMPRESSED);
  await member.put(definition, '{}');
  await member.call('kv/deleterange', { key: base64(definition) });
  const page = await visit(t);
  await page.goto(`${member.url}/console/#key:db`);
  await sees(page, 'token: (hidden, 64 bytes)');
  await page.goto(`${member.url}/console/#log`);
  await page.getByText('cairn undo --crd widgets.example.com --to 3').waitFor({ state: 'attached' });
});

test('damaged data is marked, and a truncated Secret is masked', async (t) => {
  const [member] = await cluster(t, 1);
  await member.put('cut', '{"kind":"Secret","data":{"password":"hunter2');
  const page = await visit(t);
  await page.goto(`${member.url}/console/#key:cut`);
  await sees(page, 'may be a Secret');
  assert.ok(!(await page.content()).includes('hunter2'));
  const { header } = await member.call('maintenance/status', {});
  await member.call('maintenance/alarm', { action: 'ACTIVATE', alarm: 'CORRUPT', memberID: header.member_id });
  await page.goto(`${member.url}/console/#cluster`);
  await sees(page, 'What it shows may be wrong');
  await pictures(page, 'corrupt');
});

test('a console that cannot write names the flag', async (t) => {
  for (const writes of [false, true]) {
    const page = await visit(t);
    const [member] = await cluster(t, 1, [`--enable-console-writes=${writes}`]);
    await member.put('greeting', 'hello');
    for (const screen of ['keys', 'key:greeting']) {
      await page.goto(`${member.url}/console/#${screen}`);
      await sees(page, screen === 'keys' ? 'Name contains' : 'History');
      assert.equal(await page.getByText(/^Read-only.*--enable-console-writes/).count(), writes ? 0 : 1);
      if (!writes) await pictures(page, `read-only-${screen.split(':')[0]}`);
    }
  }
});

test('root edits, deletes and restores a key', async (t) => {
  const [member] = await cluster(t, 1, ['--enable-console-writes']);
  const stored = async (/** @type {string} */ key) => {
    const { kvs: [pair] = [] } = await member.call('kv/range', { key: base64(key) });
    return pair && { value: Buffer.from(pair.value, 'base64'), lease: pair.lease };
  };
  const { ID } = await member.call('lease/grant', { TTL: 600 });
  await member.put('config', 'colour: red\nsize: 1', { lease: ID });
  const page = await visit(t);
  const dialog = page.getByRole('dialog');
  const press = (/** @type {string} */ name) => dialog.getByRole('button', { name }).click();
  const begin = (/** @type {string} */ name) => page.locator('main').getByRole('button', { name }).click();
  await page.goto(`${member.url}/console/#key:config`);

  await t.test('an edit is shown as a diff, and keeps the lease', async () => {
    await begin('Edit');
    await dialog.getByLabel('Value').fill('colour: grün/blau\nsize: 1');
    await pictures(page, 'edit');
    await press('Review');
    await dialog.getByRole('deletion').getByText('colour: red').waitFor();
    await pictures(page, 'review');
    assert.equal(String((await stored('config')).value), 'colour: red\nsize: 1');
    await press('Save');
    await sees(page, 'version 2');
    assert.deepEqual(await stored('config'), { value: Buffer.from('colour: grün/blau\nsize: 1'), lease: ID });
  });

  await t.test('a write that came in between is not overwritten', async () => {
    await begin('Delete');
    await dialog.getByRole('deletion').getByText('size: 1').waitFor();
    await member.put('config', 'from another client');
    await sees(page, 'version 3');
    await press('Delete');
    await sees(page, 'Nothing was written, because this has changed');
    await dialog.getByRole('deletion').getByText('from another client').waitFor();
    await press('Cancel');
    assert.equal(String((await stored('config')).value), 'from another client');
  });

  await t.test('a version whose lease has expired is restored without it, but only on request', async () => {
    await page.goto(`${member.url}/console/#key:config?rev=2`);
    await begin('Restore this version');
    await sees(page, 'The key gets lease');
    await member.call('lease/revoke', { ID });
    await press('Restore');
    await sees(page, 'Without it, the key will never expire.');
    assert.equal(String((await stored('config')).value), 'from another client');
    await pictures(page, 'restore-without-lease');
    await press('Restore without the lease');
    await sees(page, 'version 4');
    assert.deepEqual(await stored('config'), { value: Buffer.from('colour: red\nsize: 1'), lease: undefined });
  });

  await t.test('a restore shows the value that it overwrites', async () => {
    const { header } = await member.put('allow', '');
    await member.put('allow', '10.0.0.1');
    await page.goto(`${member.url}/console/#key:allow?rev=${header.revision}`);
    await sees(page, '(empty)');
    await begin('Restore this version');
    await dialog.getByRole('deletion').getByText('10.0.0.1').waitFor();
    await press('Cancel');
  });

  await t.test('a deleted object is restored byte for byte', async () => {
    await member.put('db', secret('hunter2'));
    await page.goto(`${member.url}/console/#key:db`);
    await sees(page, 'kind: Secret');
    assert.equal(await page.getByRole('button', { name: 'Edit' }).count(), 0);
    await begin('Delete');
    await dialog.getByText('password: (hidden').waitFor();
    await press('Delete');
    await sees(page, 'Deleted');
    assert.equal(await stored('db'), undefined);
    await begin('Restore the deleted value');
    await dialog.getByText('password: (hidden').waitFor();
    await press('Restore');
    await sees(page, 'version 1');
    assert.deepEqual((await stored('db')).value, secret('hunter2'));
  });

  await t.test('the key of a lock cannot be changed', async () => {
    const lease = await member.call('lease/grant', { TTL: 600 });
    const { key } = await member.call('lock/lock', { name: base64('job'), lease: lease.ID });
    await page.goto(`${member.url}/console/#key:${atob(key)}`);
    await sees(page, 'Keys of locks and elections cannot be changed here.');
  });
});

test('the console works behind nginx with basic authentication and a path', async (t) => {
  const members = await cluster(t, 2, ['--bcrypt-cost=4']);
  const [member] = members;
  await enableAuth(member);
  const page = await visit(t, { httpCredentials: OPERATOR });
  await page.goto(await nginx(t, member.url));
  await signIn(page, 'root', 'r');
  await sees(page, 'All 2 members are up');
  assert.equal(await page.getByText('cannot verify the user').count(), 0, 'the peer accepts the token');
  await sees(page, `cairn status --endpoints ${member.url} `);

  const { header, members: listed } = await members[1].call(
    'cluster/member/list',
    {},
    (await member.call('auth/authenticate', { name: 'root', password: 'r' })).token,
  );
  const { peerURLs } = listed.find((/** @type {{ ID: string }} */ { ID }) => ID === header.member_id);
  const hex = (/** @type {string} */ id) => BigInt(id).toString(16);
  const headers = { 'X-Etcd-Cluster-ID': hex(header.cluster_id), 'X-Cairn-Member-ID': hex(header.member_id) };
  const report = await fetch(`${peerURLs[0]}/members/report`, { method: 'POST', headers, body: '\x01' });
  assert.equal(report.status, 403, 'without a token, the peer port gives no report');
});

/**
 * A member with users, and a second port that requires client certificates.
 * @param {import('node:test').TestContext} t
 * @param {string[]} flags
 */
async function withCertificates(t, ...flags) {
  const dir = await mkdtemp(join(tmpdir(), 'cairn-certificates-'));
  t.after(() => rm(dir, { recursive: true }));
  for (const words of [['server'], ['client', 'root'], ['client', 'ann']])
    execFileSync(BINARY, ['cert', ...words, '--dir', dir]);
  const origin = `https://127.0.0.1:${(await freePorts(1))[0]}`;
  const [member] = await cluster(t, 1, (url) => [
    `--listen-client-urls=${url},${origin}`,
    ...[`--cert-file=${dir}/server.crt`, `--key-file=${dir}/server.key`, `--trusted-ca-file=${dir}/ca.crt`],
    ...['--client-cert-auth', '--bcrypt-cost=4', ...flags],
  ]);
  await enableAuth(member);
  const browserOf = (/** @type {string} */ user) => ({
    clientCertificates: [{ origin, certPath: `${dir}/${user}.crt`, keyPath: `${dir}/${user}.key` }],
    ignoreHTTPSErrors: true,
  });
  return { dir, origin, browserOf };
}

test('a foreign page gains nothing from a certificate of --json-cert-users', async (t) => {
  const { origin, browserOf } = await withCertificates(t, '--json-cert-users=root');
  const stranger = createServer((_, response) => response.setHeader('Content-Type', 'text/html').end('<p>Hello</p>'));
  await once(stranger.listen(0, '127.0.0.1'), 'listening');
  t.after(() => stranger.close());
  const { port } = /** @type {import('node:net').AddressInfo} */ (stranger.address());
  const context = await browser.newContext(browserOf('root'));
  t.after(() => context.close());
  context.setDefaultTimeout(TIMEOUT);
  const page = await context.newPage();
  await page.goto(`http://localhost:${port}`);
  const put = { url: `${origin}/v3/kv/put`, body: JSON.stringify({ key: base64('json') }) };

  await page.evaluate(async ({ url, body }) => {
    for (const mode of /** @type {const} */ (['cors', 'no-cors']))
      await fetch(url, { method: 'POST', body, mode, credentials: 'include', referrerPolicy: 'no-referrer' }).catch(
        () => {},
      );
    document.body.innerHTML = `<iframe name=result></iframe>
      <form method=post enctype=text/plain target=result action=${url}><input name='${body}'></form>`;
    document.forms[0].submit();
  }, put);
  await page.frameLocator('iframe').getByText('CommonName of client').waitFor();
  const socket = await page.evaluate(
    (url) =>
      new Promise((resolve) => {
        const socket = new WebSocket(url.replace('http', 'ws'));
        socket.onopen = () => resolve('open');
        socket.onerror = () => resolve('refused');
      }),
    put.url,
  );
  assert.equal(socket, 'refused');
  await page.evaluate(async (url) => {
    for (const type of ['application/grpc', 'application/grpc, text/plain'])
      await fetch(url, { method: 'POST', headers: { 'Content-Type': type }, body: '\0\0\0\0\x06\n\x04grpc' }).catch(
        () => {},
      );
  }, `${origin}/etcdserverpb.KV/Put`);

  // Outside of a page, the same certificate is root.
  const data = { key: base64('\0'), range_end: base64('\0') };
  const all = await context.request.post(`${origin}/v3/kv/range`, { data });
  assert.deepEqual([all.status(), (await all.json()).kvs], [200, undefined]);
});

test('a client certificate signs its user in, but not the clients of a proxy', async (t) => {
  const { dir, origin, browserOf } = await withCertificates(t);
  const open = async (/** @type {string} */ user) => {
    const page = await visit(t, browserOf(user));
    await page.goto(`${origin}/console/#cluster`);
    await sees(page, `${user} (certificate)`);
    return page;
  };
  const root = await open('root');
  await sees(root, 'The only member is up.');
  await root.getByRole('row', { name: /server\.crt m1 20\d\d-.* \d+ d/ }).waitFor();
  await pictures(root, 'certificates');
  const page = await open('ann');
  await sees(page, 'More details need the role root');
  await page.getByRole('button', { name: 'Switch user' }).click();
  await signIn(page, 'root', 'r');
  await sees(page, 'The only member is up.');

  const proxied = await visit(t, { httpCredentials: OPERATOR });
  const asRoot = `proxy_ssl_certificate ${dir}/root.crt; proxy_ssl_certificate_key ${dir}/root.key;`;
  await proxied.goto(`${await nginx(t, origin, asRoot)}#cluster`);
  await signIn(proxied, 'ann', 'a');
  await sees(proxied, 'More details need the role root');
});

test('users see what they may', async (t) => {
  const [member] = await cluster(t, 1, ['--bcrypt-cost=4']);
  await member.put('shop/a', 'first');
  await member.put('shop/a', 'second');
  await member.put('other', 'secret');
  await enableAuth(member);
  const page = await visit(t);

  await t.test('a user without root sees its keys, and why the rest is missing', async () => {
    await page.goto(`${member.url}/console/#cluster`);
    await signIn(page, 'ann', 'wrong');
    await sees(page, 'authentication failed, invalid user ID or password.');
    await picture(page, 'sign-in');
    await signIn(page, 'ann', 'a');
    await sees(page, 'This list does not show which are up.');
    await page.getByRole('link', { name: 'the keys that you may read' }).click();
    await page.getByRole('link', { name: 'shop/a', exact: true }).click();
    await page.locator('pre').getByText('second').waitFor();
    await page.getByRole('link', { name: /^Changes since/ }).click();
    await page.getByRole('deletion').getByText('first').waitFor();
    await page.goto(`${member.url}/console/#key:other`);
    await sees(page, 'Permission denied');
  });

  await t.test('an open page keeps the token only in its memory', async () => {
    const kept = '[localStorage.length, sessionStorage.length, document.cookie]';
    assert.deepEqual(await page.evaluate(kept), [0, 0, '']);
    assert.deepEqual(await page.context().cookies(), []);
  });

  await t.test('a session that has ended begins again where it was', async () => {
    await page.goto(`${member.url}/console/#keys`);
    await page.getByRole('button', { name: 'Sign out' }).click();
    await signIn(page, 'root', 'r');
    await page.getByRole('link', { name: 'other' }).click();
    await page.locator('pre').getByText('secret').waitFor();
    const { token } = await member.call('auth/authenticate', { name: 'root', password: 'r' });
    await member.call('auth/user/changepw', { name: 'root', password: 'new' }, token);
    await sees(page, 'Your session has expired');
    assert.ok(await page.locator('pre').getByText('secret').isHidden());
    await page.getByLabel('Password').fill('new');
    await page.keyboard.press('Enter');
    await page.locator('pre').getByText('secret').waitFor();
    await page.getByRole('link', { name: 'Cluster' }).click();
    await sees(page, 'The only member is up.');
  });
});

test('strangers are refused', async (t) => {
  const [member] = await cluster(t, 1, ['--host-whitelist=127.0.0.1', '--cors=http://127.0.0.1:1']);
  const page = await visit(t);
  await page.goto(`${member.url}/console/`);
  await sees(page, 'The only member is up.');

  const foreign = await fetch(`${member.url.replace('127.0.0.1', 'localhost')}/console/`);
  assert.equal(foreign.status, 421);

  const stranger = createServer((_, response) => response.setHeader('Content-Type', 'text/html').end('<p>Hello</p>'));
  await once(stranger.listen(0, '127.0.0.1'), 'listening');
  t.after(() => stranger.close());
  const { port } = /** @type {import('node:net').AddressInfo} */ (stranger.address());
  const other = await (await browser.newContext()).newPage();
  await other.goto(`http://127.0.0.1:${port}`);
  const told = await other.evaluate(async (url) => {
    const read = await fetch(`${url}/v3/kv/range`, { method: 'POST', body: '{"key":"YQ=="}' }).catch(() => 'refused');
    const socket = new WebSocket(`${url.replace('http', 'ws')}/v3/watch`);
    const opened = await new Promise((resolve) => {
      socket.onopen = () => resolve('open');
      socket.onerror = () => resolve('refused');
    });
    const frame = document.createElement('iframe');
    frame.src = `${url}/console/`;
    const loaded = new Promise((resolve) => {
      frame.onload = resolve;
    });
    document.body.append(frame);
    await loaded;
    return [read, opened];
  }, member.url);
  assert.deepEqual(told, ['refused', 'refused']);
  assert.match(other.frames()[1].url(), /^chrome-error:/);

  // Even with --cors=*, no other origin can use the console's API, where a certificate would count.
  const [open] = await cluster(t, 1, ['--cors=*']);
  const statuses = await other.evaluate(async (url) => {
    const post = (/** @type {string} */ path, /** @type {Record<string, string>} */ headers) =>
      fetch(url + path, { method: 'POST', headers, body: '{}' }).then(
        ({ status }) => status,
        () => 'refused',
      );
    return [
      await post('/v3/maintenance/status', {}),
      await post('/console/api/maintenance/status', { 'Cairn-Console': '1' }),
    ];
  }, open.url);
  assert.deepEqual(statuses, [200, 'refused']);
});

test('a flag removes it', async (t) => {
  const [member] = await cluster(t, 1, ['--enable-console=false']);
  for (const path of ['/', '/console/', '/console/main.js']) {
    assert.equal((await fetch(member.url + path, { headers: { Accept: 'text/html' } })).status, 404, path);
  }
});
