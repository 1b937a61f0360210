// Proxies in front of the peer ports, which can cut single links.

import { once } from 'node:events';
import { connect, createServer } from 'node:net';

export class Network {
  /** @type {{ refused?: RegExp, open: Map<import('node:net').Socket, string> }[]} */
  #ports = [];

  /** @param {import('node:test').TestContext} test */
  constructor(test) {
    this.test = test;
  }

  /**
   * Starts the proxy of the next member.
   * @param {number} outer The port that the member advertises.
   * @param {number} inner The port that it listens on.
   */
  async add(outer, inner) {
    const port = this.#ports[this.#ports.push({ open: new Map() }) - 1];
    const server = createServer({ noDelay: true }, (client) => {
      const member = connect({ port: inner, host: '127.0.0.1', noDelay: true });
      const close = () => {
        port.open.delete(client.destroy());
        member.destroy();
      };
      for (const socket of [client, member]) socket.on('error', close).on('close', close);
      member.pipe(client).on('data', (bytes) => {
        if (!port.open.has(client)) port.open.set(client, String(bytes));
        if (port.refused?.test(String(bytes))) close();
        else member.write(bytes);
      });
    });
    this.test.after(() => server.close());
    await once(server.listen(outer, '127.0.0.1'), 'listening');
  }

  /**
   * Closes the connections to a member whose requests match, now and later.
   * @param {number} member Its index.
   * @param {RegExp} refused
   */
  cut(member, refused) {
    this.#ports[member].refused = refused;
    for (const [client, head] of this.#ports[member].open) if (refused.test(head)) client.destroy();
  }
}
