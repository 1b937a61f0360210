// Puts a key with a lease, reads and watches it with etcd3 for Node; the arguments are endpoints.
const { Etcd3 } = require('etcd3');

async function main() {
  const client = new Etcd3({ hosts: process.argv.slice(2) });
  const lease = client.lease(60);
  const watcher = await client.watch().key('a').create();
  const event = new Promise((resolve) => watcher.on('put', resolve));
  await lease.put('a').value('b');
  if ((await client.get('a').string()) !== 'b') throw new Error('another value');
  await event;
  await watcher.cancel();
  await lease.revoke();
  client.close();
  console.log('put, watch and lease work');
}

setTimeout(() => process.exit(1), 30000).unref();
main().catch((error) => {
  console.log(error.message);
  process.exit(1);
});
