// The browser of a test file, and the steps that tests share.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { join } from 'node:path';
import { after, before } from 'node:test';
import { chromium } from 'playwright-core';
import { ALONE, BINARY, base64 } from './members.js';

/** The longest wait for anything, in milliseconds. Beside other suites on two cores, opening a page can take 20 s. */
export const TIMEOUT = 120_000;
export const WIDE = { width: 1280, height: 860 };
export const NARROW = { width: 360, height: 740 };

/** @typedef {import('playwright-core').Page} Page */

/** @type {import('playwright-core').Browser} */
export let browser;
before(async () => {
  browser = await chromium.launch({ executablePath: process.env.CAIRN_CHROMIUM, args: ALONE });
});
after(() => browser?.close());

/**
 * A page on which nothing may go wrong: no exception, no breach of the policy, no request to anybody else.
 * @param {import('node:test').TestContext} t
 * @param {import('playwright-core').BrowserContextOptions} [options]
 */
export async function visit(t, options = {}) {
  const context = await browser.newContext({ viewport: WIDE, ...options });
  context.setDefaultTimeout(TIMEOUT);
  // While the console is being changed, its files can come from the working tree instead of the binary.
  if (process.env.CAIRN_CONSOLE_FILES) {
    await context.route(/\/console\/\w+\.(js|css)$/, (route) =>
      route.fulfill({
        path: join(process.env.CAIRN_CONSOLE_FILES ?? '', route.request().url().split('/').at(-1) ?? ''),
      }),
    );
  }
  const page = await context.newPage();
  /** @type {string[]} */
  const wrong = [];
  page.on('pageerror', (error) => wrong.push(String(error)));
  page.on('console', (message) => {
    // The browser reports refused calls, too, which the page explains.
    if (message.type() === 'error' && !message.text().startsWith('Failed to load resource')) wrong.push(message.text());
  });
  page.on('request', (request) => {
    if (new URL(request.url()).host !== new URL(page.url()).host && page.url() !== 'about:blank')
      wrong.push(request.url());
  });
  t.after(async () => {
    await context.close();
    assert.deepEqual(wrong, []);
  });
  return page;
}

/**
 * Waits until the page shows a text.
 * @param {Page} page
 * @param {string | RegExp} text
 */
export const sees = (page, text) => page.getByText(text).first().waitFor();

/**
 * @param {Page} page
 * @param {string} name
 */
export async function picture(page, name) {
  if (process.env.CAIRN_PICTURES)
    await page.screenshot({ animations: 'disabled', path: `${process.env.CAIRN_PICTURES}/${name}.png` });
}

/**
 * Checks that the page fits a phone, and takes its picture at both widths.
 * @param {Page} page
 * @param {string} name
 */
export async function pictures(page, name) {
  for (const viewport of [NARROW, WIDE]) {
    await page.setViewportSize(viewport);
    assert.ok(await page.evaluate('document.documentElement.scrollWidth <= innerWidth'), `${name} is too wide`);
    await picture(page, `${name}-${viewport.width}`);
  }
}

/**
 * The entries of the Cluster screen whose names match.
 * @param {Page} page
 * @param {string} name A regular expression.
 */
export const problems = (page, name) =>
  page
    .getByRole('list', { name: 'Problems' })
    .getByRole('listitem')
    .filter({ has: page.locator('b', { hasText: new RegExp(name) }) });

/** The names in the first column of the table. @param {Page} page */
export const names = (page) => page.locator('tbody td:first-child').allTextContents();

/**
 * @param {Page} page
 * @param {string} user
 * @param {string} password
 */
export async function signIn(page, user, password) {
  await page.getByLabel('User').fill(user);
  await page.getByLabel('Password').fill(password);
  await page.keyboard.press('Enter');
}

/**
 * Enables authentication with the users root (password r) and ann (password a), who may read `shop/`.
 * @param {import('./members.js').Member} member
 */
export async function enableAuth(member) {
  const [key, range_end] = [base64('shop/'), base64('shop0')];
  for (const [path, request] of /** @type {[string, object][]} */ ([
    ['user/add', { name: 'root', password: 'r' }],
    ['user/grant', { user: 'root', role: 'root' }],
    ['role/add', { name: 'reader' }],
    ['role/grant', { name: 'reader', perm: { permType: 'READ', key, range_end } }],
    ['user/add', { name: 'ann', password: 'a' }],
    ['user/grant', { user: 'ann', role: 'reader' }],
    ['enable', {}],
  ])) {
    await member.call(`auth/${path}`, request);
  }
}

/** Runs a printed command in a shell, and returns its output. */
export const paste = (/** @type {string | null} */ line) =>
  execFileSync('bash', ['-c', `cairn() { "$0" "$@"; }; ${line}`, BINARY], { encoding: 'utf8', stdio: 'pipe' });
