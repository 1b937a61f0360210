// Members that the browser looks at: real processes on free ports of this machine, which end with the tests.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtemp, rm } from 'node:fs/promises';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';

export const BINARY = process.env.CAIRN_BIN ?? new URL('../../target/debug/cairn', import.meta.url).pathname;

/** Browser flags that prevent connections to anything but the members. */
export const ALONE = [
  '--no-proxy-server',
  '--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost',
  '--disable-background-networking',
  '--disable-component-update',
  '--disable-sync',
  '--disable-quic',
  '--disable-gpu',
];

/** What scripts wait for in the log. */
const READY = 'ready to serve client requests';

/** Ports that are free now, all at once so that they differ. @param {number} number */
export async function freePorts(number) {
  const servers = Array.from({ length: number }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => /** @type {import('node:net').AddressInfo} */ (server.address()).port);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports;
}

export class Member {
  /** @type {import('node:child_process').ChildProcess | undefined} */
  #process;

  /**
   * @param {string} url
   * @param {string[]} flags
   */
  constructor(url, flags) {
    this.url = url;
    this.flags = flags;
  }

  async start() {
    const child = spawn(BINARY, this.flags, { stdio: ['ignore', 'ignore', 'pipe'] });
    this.#process = child;
    /** @type {string[]} */
    const lines = [];
    // Read to its end, since a full pipe would stop the member.
    const log = createInterface({ input: child.stderr });
    await new Promise((resolve, reject) => {
      log.on('line', (line) => {
        lines.push(line);
        if (line.includes(READY)) resolve(undefined);
      });
      log.on('close', () => reject(new Error(`${BINARY} does not start:\n${lines.join('\n')}`)));
    });
  }

  async kill() {
    const child = this.#process;
    if (!child || child.exitCode !== null || child.signalCode !== null) return;
    child.kill('SIGKILL');
    await once(child, 'exit');
  }

  /** Freezes or thaws the process. @param {'SIGSTOP' | 'SIGCONT'} name */
  signal(name) {
    this.#process?.kill(name);
  }

  /**
   * Makes a call as JSON. Texts in `key`, `range_end`, `name` and `value` of keys are encoded by the caller.
   * @param {string} path
   * @param {object} request
   * @param {string} [token]
   */
  async call(path, request, token) {
    const headers = token ? { Authorization: token } : undefined;
    const response = await fetch(`${this.url}/v3/${path}`, { method: 'POST', body: JSON.stringify(request), headers });
    const answer = await response.json();
    if (!response.ok) throw new Error(`${path}: ${answer.message}`);
    return answer;
  }

  /**
   * @param {string | Buffer} key
   * @param {string | Buffer} value
   * @param {object} [more]
   */
  put(key, value, more) {
    return this.call('kv/put', { key: base64(key), value: base64(value), ...more });
  }
}

/** @param {string | Buffer} bytes */
export const base64 = (bytes) => Buffer.from(bytes).toString('base64');

/** Overwrites a key until the quota is reached. @param {Member} member */
export async function fillQuota(member) {
  for (let puts = 0; puts < 1000; puts++) {
    const error = await member.put('big', 'x'.repeat(100_000)).then(() => '', String);
    if (error.includes('space exceeded')) return;
  }
  throw new Error('the quota was not reached');
}

/**
 * A cluster of new members. It ends after the test.
 * @param {import('node:test').TestContext} test
 * @param {number} size
 * @param {string[] | ((url: string) => string[])} [flags] For each member, given its client URL.
 * @param {import('./network.js').Network} [network] Carries the traffic between the members.
 */
export async function cluster(test, size, flags = [], network) {
  const directory = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  const ports = await freePorts(3 * size);
  for (let at = 0; at < size; at++) await network?.add(ports[2 * at + 1], ports[2 * size + at]);
  const url = (/** @type {number} */ at) => `http://127.0.0.1:${ports[at]}`;
  const founders = Array.from({ length: size }, (_, at) => `m${at + 1}=${url(2 * at + 1)}`).join();
  const members = Array.from({ length: size }, (_, at) => {
    const [client, peer] = [url(2 * at), url(2 * at + 1)];
    const settings = {
      name: `m${at + 1}`,
      'data-dir': join(directory, `m${at + 1}`),
      'listen-client-urls': client,
      'advertise-client-urls': client,
      'listen-peer-urls': network ? url(2 * size + at) : peer,
      'initial-advertise-peer-urls': peer,
      'initial-cluster': founders,
    };
    const own = Object.entries(settings).map(([name, value]) => `--${name}=${value}`);
    return new Member(client, [...own, ...(Array.isArray(flags) ? flags : flags(client))]);
  });
  test.after(async () => {
    await Promise.all(members.map((member) => member.kill()));
    await rm(directory, { recursive: true, force: true });
  });
  await Promise.all(members.map((member) => member.start()));
  return members;
}

/**
 * A replica of a member or of another replica, with its secret. It ends after the test.
 * @param {import('node:test').TestContext} test
 * @param {string} name
 * @param {Member} source
 */
export async function replica(test, name, source) {
  const directory = await mkdtemp(join(tmpdir(), 'cairn-console-'));
  const [client, peer] = (await freePorts(2)).map((port) => `http://127.0.0.1:${port}`);
  const ofSource = (/** @type {string} */ flag) => source.flags.find((one) => one.startsWith(flag))?.slice(flag.length);
  const started = new Member(client, [
    `--name=${name}`,
    `--data-dir=${join(directory, name)}`,
    `--listen-client-urls=${client}`,
    `--advertise-client-urls=${client}`,
    `--listen-peer-urls=${peer}`,
    `--replica-of=${ofSource('--listen-peer-urls=')}`,
    `--cluster-secret-file=${ofSource('--cluster-secret-file=')}`,
  ]);
  test.after(async () => {
    await started.kill();
    await rm(directory, { recursive: true, force: true });
  });
  await started.start();
  return started;
}
