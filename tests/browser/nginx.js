// nginx in front of a member, with the configuration from the manual.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';
import { freePorts } from './members.js';

/** The user of its basic authentication. */
export const OPERATOR = { username: 'ops', password: 'pw' };

/**
 * Starts nginx, and returns the address of the console behind it. It ends after the test.
 * @param {import('node:test').TestContext} test
 * @param {string} member Its client URL.
 * @param {string} [directives] Further ones for the server.
 */
export async function nginx(test, member, directives = '') {
  const directory = await mkdtemp(join(tmpdir(), 'cairn-nginx-'));
  const [port] = await freePorts(1);
  const manual = await readFile(new URL('../../docs/reference/console.md', import.meta.url), 'utf8');
  const [location] = manual.split('```nginx')[1].split('```');
  const temporary = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((kind) => `${kind}_temp_path t;`);
  const config = `daemon off; master_process off; pid pid; error_log stderr notice; events {}
    http { access_log off; error_log stderr; ${temporary.join(' ')}
      server { listen 127.0.0.1:${port}; ${directives}
        ${location.replace('http://127.0.0.1:2379', member).replace('/etc/nginx', directory)} } }`;
  await writeFile(join(directory, 'config'), config);
  await writeFile(join(directory, 'cairn.htpasswd'), `${OPERATOR.username}:{PLAIN}${OPERATOR.password}\n`);
  const program = process.env.CAIRN_NGINX ?? 'nginx';
  const child = spawn(program, ['-p', directory, '-e', 'stderr', '-c', 'config'], {
    env: { ...process.env, LD_LIBRARY_PATH: dirname(program) },
    stdio: ['ignore', 'ignore', 'pipe'],
  });
  const exit = once(child, 'close');
  test.after(async () => {
    child.kill('SIGKILL');
    await exit;
    await rm(directory, { recursive: true });
  });
  /** @type {string[]} */
  const lines = [];
  await new Promise((resolve, reject) => {
    createInterface({ input: child.stderr }).on('line', (line) => {
      lines.push(line);
      // It logs its limits after it has opened its ports.
      if (line.includes('RLIMIT_NOFILE')) resolve(undefined);
    });
    exit.then(() => reject(new Error(`nginx does not start:\n${lines.join('\n')}`)), reject);
  });
  return `http://127.0.0.1:${port}/cairn/`;
}
