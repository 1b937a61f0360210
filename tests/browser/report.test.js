// A browser opens the report of `cairn check linearizability`. The suite `console` runs this.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { chromium } from 'playwright-core';
import { ALONE, BINARY } from './members.js';

const MARKUP = '<img src=x>';
const JOURNAL = `{:time 0 :f :setup :value {:subject "${MARKUP}" :command "" :servers 3 :nodes ["${MARKUP}"] :workloads ["registers"] :faults ["pause"]}}
{:time 3000000000 :f :fault :value {:name "pause" :target "${MARKUP}" :begun 2000000000}}
{:time 5000000000 :f :exit :value {:node "m2" :status "exit status: 2" :log "panic: ${MARKUP}"}}
{:time 6000000000 :f :stop}
`;

/** Ten writes per second, except from second 2 to 4, and then a stale read. */
function history() {
  const tenths = [...Array(60).keys()].filter((tenth) => tenth < 20 || tenth >= 40);
  const lines = tenths.flatMap((tenth) => {
    const [name, input, output] = tenth < 59 ? ['write', tenth, tenth] : ['read', 'nil', 7];
    return [
      `:time ${tenth * 1e8} :type :invoke :process 0 :f :${name} :value ${input} :node "m1"`,
      `:time ${tenth * 1e8 + 2e6} :type :ok :process 0 :f :${name} :value ${output}`,
    ];
  });
  return lines.map((line, index) => `{:index ${index} ${line}}\n`).join('');
}

test('the report explains a violation, offline and on any screen', async (t) => {
  const run = await mkdtemp(join(tmpdir(), 'cairn-report-'));
  t.after(() => rm(run, { recursive: true, force: true }));
  await mkdir(join(run, 'registers'));
  await writeFile(join(run, 'run.edn'), JOURNAL);
  await writeFile(join(run, 'registers/0.edn'), history());
  assert.equal(spawnSync(BINARY, ['check', 'linearizability', '--history', run]).status, 1);

  const browser = await chromium.launch({ executablePath: process.env.CAIRN_CHROMIUM, args: ALONE });
  t.after(() => browser.close());
  const page = await browser.newPage({ offline: true });
  page.setDefaultTimeout(120_000);
  /** @type {string[]} */
  const events = [];
  page.on('request', (request) => events.push(request.url()));
  page.on('console', (message) => events.push(message.text()));
  await page.goto(`file://${run}/report.html`);
  assert.deepEqual(events, [page.url()]);

  const text = await page.locator('main').innerText();
  for (const part of ['although 8 had replaced it', 'pause\t1\t2.00 s', `panic: ${MARKUP}`, 'Clock faults']) {
    assert.ok(text.includes(part), `${part} is not in ${text}`);
  }
  assert.ok(text.includes('m1\t1\t2.0 ms\t2.0 ms\t39\t2.0 ms') && text.includes(`${MARKUP} completed no reads`), text);
  assert.ok(text.includes('Errors\tshare') && text.includes('\t0\t0.00%'), text);
  assert.equal(await page.locator('img').count(), 0);
  assert.deepEqual(await page.locator('#stale-read code').allInnerTexts(), [
    'write 7 → ok',
    'write 8 → ok',
    'read → 7',
  ]);
  for (const shape of ['rect.pause', 'path.main >> nth=0', 'path.main >> nth=1', '.culprit']) {
    assert.ok(((await page.locator(shape).boundingBox())?.width ?? 0) > 50, shape);
  }
  for (const width of [1280, 360]) {
    await page.setViewportSize({ width, height: 800 });
    assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= width);
  }
});
