// What the page of another origin can do through its visitor's browser. The browser resolves names in `.test` to 127.0.0.1.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtemp, rm } from 'node:fs/promises';
import { createServer, request } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { test } from 'node:test';
import { browser, sees, visit } from './browser.js';
import { BINARY, base64, cluster, freePorts, Member } from './members.js';

/** @typedef {import('node:test').TestContext} TestContext */

const ALL = ['console', 'form', 'no-cors', 'post', 'socket'];
const BUT_CONSOLE = ALL.slice(1);

/**
 * Starts a web server, and returns its port.
 * @param {TestContext} t
 * @param {import('node:http').RequestListener} respond
 */
async function serve(t, respond = (_, response) => response.setHeader('Content-Type', 'text/html').end('<p>Hi</p>')) {
  const server = createServer(respond);
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return /** @type {import('node:net').AddressInfo} */ (server.address()).port;
}

/**
 * Lets the page at `address` write a key at `url` in every way that a browser offers. Returns the ways that have worked.
 * @param {Member} member
 * @param {string} address
 * @param {string} url
 * @param {import('playwright-core').BrowserContextOptions} [options]
 */
async function writes(member, address, url, options) {
  const context = await browser.newContext(options);
  const page = await context.newPage();
  await page.goto(address);
  await page.evaluate(async (url) => {
    const [put, json] = [`${url}/v3/kv/put`, (/** @type {string} */ way) => JSON.stringify({ key: btoa(way) })];
    const post = (/** @type {string} */ to, /** @type {RequestInit} */ init) =>
      fetch(to, { method: 'POST', ...init }).catch(() => {});
    await post(put, { body: json('post'), headers: { 'Content-Type': 'application/json' } });
    await post(put, { body: json('no-cors'), mode: 'no-cors', credentials: 'include', referrerPolicy: 'no-referrer' });
    const body = `{"success":[{"request_put":${json('console')}}]}`;
    await post(`${url}/console/api/kv/txn`, { body, headers: { 'Cairn-Console': '1' } });
    await new Promise((resolve) => {
      const socket = new WebSocket(put.replace('http', 'ws'));
      socket.onopen = () => socket.send(json('socket'));
      socket.onmessage = socket.onclose = resolve;
    });
    document.body.innerHTML = `<iframe name=result></iframe>
      <form method=post enctype=text/plain target=result action=${put}><input name='${json('form')}'></form>`;
    await new Promise((resolve) => {
      document.querySelector('iframe')?.addEventListener('load', resolve);
      document.forms[0].submit();
    });
  }, url);
  await context.close();
  const all = { key: base64('\0'), range_end: base64('\0'), prev_kv: true };
  const { prev_kvs = [] } = await member.call('kv/deleterange', all);
  return prev_kvs.map((/** @type {{ key: string }} */ { key }) => atob(key));
}

test('a foreign page writes only where --cors admits it', async (t) => {
  const port = await serve(t);
  const [named, other] = [`http://localhost:${port}`, `http://127.0.0.1:${port}`];
  const dir = await mkdtemp(join(tmpdir(), 'cairn-certificates-'));
  t.after(() => rm(dir, { recursive: true }));
  for (const words of [['server'], ['client', 'ann']]) execFileSync(BINARY, ['cert', ...words, '--dir', dir]);
  // What the two pages write without TLS, and then with the browser's certificate.
  for (const [flags, expected] of /** @type {[string[], string[][]][]} */ ([
    [[], [[], [], [], []]],
    [['--cors=*'], [BUT_CONSOLE, BUT_CONSOLE, [], []]],
    [[`--cors=${named}`], [BUT_CONSOLE, [], BUT_CONSOLE, []]],
  ])) {
    const origin = `https://127.0.0.1:${(await freePorts(1))[0]}`;
    const [member] = await cluster(t, 1, (url) => [
      ...[`--listen-client-urls=${url},${origin}`, '--client-cert-auth', '--enable-console-writes', ...flags],
      ...[`--cert-file=${dir}/server.crt`, `--key-file=${dir}/server.key`, `--trusted-ca-file=${dir}/ca.crt`],
    ]);
    const clientCertificates = [{ origin, certPath: `${dir}/ann.crt`, keyPath: `${dir}/ann.key` }];
    const results = [];
    for (const page of [named, other]) results.push(await writes(member, page, member.url));
    for (const page of [named, other])
      results.push(await writes(member, page, origin, { clientCertificates, ignoreHTTPSErrors: true }));
    assert.deepEqual(results, expected, flags.join());
  }
});

test('a page that points its name to the member writes nothing', async (t) => {
  const [member] = await cluster(t, 1, ['--enable-console-writes', '--host-whitelist=*,known.test']);
  for (const [name, expected] of /** @type {[string, string[]][]} */ ([
    ['rebound.test', []],
    ['known.test', ALL],
    ['localhost', ALL],
  ])) {
    const url = member.url.replace('127.0.0.1', name);
    assert.deepEqual(await writes(member, `${url}/missing`, url), expected, name);
  }
});

test('a foreign page can neither write to `cairn dev` nor control it', async (t) => {
  const dev = spawn(BINARY, ['dev'], { stdio: ['pipe', 'pipe', 'ignore'] });
  t.after(() => dev.stdin.end());
  const [line] = await once(createInterface({ input: dev.stdout }), 'line');
  const { endpoints, control } = JSON.parse(line);
  const member = new Member(`http://${endpoints[0].replace('http://', '')}`, []);
  const address = `http://localhost:${await serve(t)}`;
  const context = await browser.newContext();
  t.after(() => context.close());
  const page = await context.newPage();
  await page.goto(address);
  await page.evaluate((url) => fetch(url, { method: 'POST', mode: 'no-cors' }).then(() => {}), `${control}/kill`);
  assert.deepEqual(await writes(member, address, member.url), []);
});

test('the console works behind a proxy without TLS, whether or not that replaces the host', async (t) => {
  const [member] = await cluster(t, 1);
  for (const replaced of [{ host: new URL(member.url).host }, {}]) {
    const port = await serve(t, (incoming, response) => {
      const options = { method: incoming.method, headers: { ...incoming.headers, ...replaced } };
      const outgoing = request(`${member.url}/console${incoming.url}`, options, (upstream) =>
        upstream.pipe(response.writeHead(upstream.statusCode ?? 502, upstream.headers)),
      );
      incoming.pipe(outgoing).on('error', () => response.destroy());
    });
    const page = await visit(t);
    await page.goto(`http://proxy.test:${port}/`);
    await sees(page, 'The only member is up.');
  }
});
