// Takes the screenshots in docs/pictures from real clusters. They show latencies, so use an optimized binary
// on an idle machine.
//
//   CAIRN_BIN=… CAIRN_CHROMIUM=$(command -v chromium) node --test tests/browser/pictures.js

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { mkdtemp, rm } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { chromium } from 'playwright-core';
import { ALONE, BINARY, base64, cluster, fillQuota } from './members.js';

/** The charts get a point every ten seconds, and the first drill is due after a minute. */
const LOAD_SECONDS = 90;

/** Keys of one length sort like their numbers. @param {number} number */
const order = (number) => `/shop/orders/${100_000 + number}`;

/** @param {string} name */
const picture = (name) => new URL(`../../docs/pictures/${name}.png`, import.meta.url).pathname;

test('the console', async (t) => {
  // The browser starts first, so that the charts do not end with a pause in the load.
  const browser = await chromium.launch({ executablePath: process.env.CAIRN_CHROMIUM, args: ALONE });
  t.after(() => browser.close());
  const page = await browser.newPage({ viewport: { width: 1200, height: 740 } });
  const backups = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  const flags = [`--backup-url=file://${backups}`, '--backup-drill-schedule=1m', '--election-timeout=3000'];
  const members = await cluster(t, 3, ['--enable-console-writes', ...flags]);
  t.after(() => rm(backups, { recursive: true, force: true }));
  const [member] = members;
  const { ID } = await member.call('lease/grant', { TTL: 3600 });
  const CONFIG = { replicas: 3, currency: 'EUR', features: { coupons: true, gifts: false }, hosts: ['db-1', 'db-2'] };
  await member.put('/services/checkout/config', JSON.stringify(CONFIG, null, 2));
  await member.put('/services/checkout/db-password', 'change-me');
  await member.put('/services/checkout/limits.yaml', 'rate: 200\nburst: 50\n');
  for (const route of ['cart', 'pay', 'refund']) await member.put(`/services/checkout/routes/${route}`, 'on');
  for (let step = 0, end = Date.now() + LOAD_SECONDS * 1000; Date.now() < end; step++) {
    await members[step % 3].put(order(step), 'x'.repeat(900), step % 9 ? {} : { lease: ID });
    await member.call('kv/range', { key: base64(order(step)) });
    await setTimeout(6 + 4 * Math.sin(step / 600));
  }
  for (const number of [1, 2, 3, 4]) {
    const lease = await member.call('lease/grant', { TTL: 100 + 7 * number });
    const instance = { address: `10.0.4.1${number}:8443`, version: '2.14.0' };
    await member.put(`/services/checkout/node-${number}`, JSON.stringify(instance), { lease: lease.ID });
  }

  for (const [name, place, text] of [
    ['cluster', 'cluster', 'All 3 members are up'],
    ['folder', 'keys:/services/checkout/', 'node-4'],
    ['editor', 'key:/services/checkout/config', 'version 1'],
  ]) {
    await page.goto(`${member.url}/console/#${place}`);
    await page.getByText(text).first().waitFor();
    if (name === 'editor') await page.getByRole('button', { name: 'Edit' }).click();
    await page.screenshot({ path: picture(name) });
  }
});

test('a problem', async (t) => {
  const browser = await chromium.launch({ executablePath: process.env.CAIRN_CHROMIUM, args: ALONE });
  t.after(() => browser.close());
  const page = await browser.newPage({ viewport: { width: 1200, height: 560 } });
  const [member] = await cluster(t, 3, ['--quota-backend-bytes=8388608', '--election-timeout=3000']);
  await fillQuota(member);
  await page.goto(`${member.url}/console/`);
  await page.getByText('Critical: QuotaReached').waitFor();
  await page.screenshot({ path: picture('problem') });
});

test('the report of a passing run', async (t) => {
  const cwd = await mkdtemp(join(tmpdir(), 'cairn-report-'));
  t.after(() => rm(cwd, { recursive: true, force: true }));
  const run = spawnSync(resolve(BINARY), ['check', 'linearizability', '--out', 'run'], { cwd });
  assert.equal(run.status, 0, `${run.stdout}${run.stderr}`);

  const browser = await chromium.launch({ executablePath: process.env.CAIRN_CHROMIUM, args: ALONE });
  t.after(() => browser.close());
  const width = 1140;
  const page = await browser.newPage({ viewport: { width, height: 740 } });
  await page.goto(`file://${cwd}/run/report.html`);
  const belowChart = await page.locator('h2').first().boundingBox();
  assert.ok(belowChart);
  const clip = { x: 0, y: 0, width, height: belowChart.y - 8 };
  await page.screenshot({ path: picture('linearizability'), fullPage: true, clip });
});
