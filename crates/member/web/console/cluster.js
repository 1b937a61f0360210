// The whole cluster: its members and their lag, its store, and its backups. The member fetches the reports of its peers.

import { call, session } from './api.js';
import { budgets } from './budget.js';
import { curve, HOUR, spanOf } from './chart.js';
import { problemCommand } from './command.js';
import { ago, bar, empty, h, table } from './dom.js';
import { absence, isUp, linksOf, linkTable, nameOf } from './links.js';
import { fullestTenants } from './tenants.js';
import { address, brief, count, counted, dateTime, duration, id, often, size } from './text.js';

/** @typedef {import('./messages').Overview} Overview */
/** @typedef {import('./messages').MemberReport} MemberReport */
/** @typedef {import('./messages').Replica} Replica */
/** @typedef {import('./messages').Cause} Cause */

/** The most problems of one name that are shown unfolded. */
const ALIKE = 3;

/** @type {import('./messages').Screen} */
export const cluster = {
  title: () => 'Cluster',
  every: () => 2,
  command: () => ({ words: session.isRoot ? ['cairn', 'status'] : ['cairn', 'member', 'list'] }),
  show: async (_place, signal) => {
    if (!session.isRoot)
      return withoutRoot(await call('cluster/member/list', {}, signal), await call('maintenance/status', {}, signal));
    const [{ header, members, causes }, curves] = await Promise.all([
      call('inspect/members', {}, signal),
      call('inspect/curves', {}, signal),
    ]);
    // A replica has no reports of the members, one of which may be its source.
    /** @type {import('./messages').Members | undefined} */
    const list = session.is_replica ? await call('cluster/member/list', {}, signal) : undefined;
    return whole(members, header.member_id, causes, curves.points ?? [], list?.members ?? []);
  },
};

/**
 * @param {MemberReport[]} reports
 * @param {string} self The ID of the member that serves this page.
 * @param {Cause[] | undefined} grouped
 * @param {import('./messages').Point[]} points
 * @param {import('./messages').Member[]} listed Members without a report.
 */
function whole(reports, self, grouped, points, listed) {
  const members = reports.toSorted((one, other) => nameOf(one).localeCompare(nameOf(other)));
  const own = members.find((member) => member.id === self)?.overview;
  if (!own) return [h('h1', {}, 'Cluster'), empty('This member was removed', 'Open the console of another member.')];
  // A member whose link to the leader is cut knows of none.
  const leaderId = own.leader ?? members.find(({ overview }) => overview?.leader)?.overview?.leader;
  const leader = members.find((member) => member.id === leaderId);
  const causes = grouped ?? [];
  const down = members.filter((member) => !isUp(member, members)).length;
  const state = own.leader ? 'is current' : 'is disconnected from its cluster, or lags behind';
  const words = own.is_replica
    ? `This is the replica ${own.name}, which ${state}.`
    : summary(members.length, down, leader);
  // A replica knows itself and its followers. The members have the rest.
  const ofMembers = !own.is_replica;
  return [
    h('h1', {}, 'Cluster'),
    h(
      'div',
      { class: 'answers' },
      health(causes, words, members),
      ofMembers && h('section', {}, h('h2', {}, 'Backups'), ...backups(leader)),
      keptHistory(own),
    ),
    ofMembers && memberTable(members, self, leader),
    facts(own, members),
    ...fullestTenants(members),
    ...curves(own, points),
    ...linkTable(linksOf(members)),
    ...replicaTree(members, listed),
    ...certificates(members),
    budgets(members),
  ];
}

/**
 * The worst problem is the verdict. The member has grouped and sorted them.
 * @param {Cause[]} causes
 * @param {string} words
 * @param {MemberReport[]} members
 */
function health(causes, words, members) {
  const worst = causes[0]?.problem;
  const more = causes.length > 1 ? `, and ${counted(causes.length - 1, 'more problem')}` : '';
  const verdict = worst ? `${[worst.severity, worst.name].filter(Boolean).join(': ')}${more}` : 'No problems';
  /** @type {Map<string | undefined, number>} */
  const seen = new Map();
  const isFolded = causes.map(({ problem: { name } }) => {
    seen.set(name, (seen.get(name) ?? 0) + 1);
    return Number(seen.get(name)) > ALIKE;
  });
  const [shown, folded] = [false, true].map((wanted) =>
    causes.filter((_, at) => isFolded[at] === wanted).map((cause) => entry(cause, members)),
  );
  const rest = h('summary', {}, `${count(folded.length)} more problems of the same kinds`);
  return h(
    'section',
    { class: worst && 'full' },
    h('h2', {}, 'Health'),
    h('p', { class: `verdict is-${worst?.severity ?? 'well'}` }, verdict[0].toUpperCase() + verdict.slice(1)),
    h('p', { class: 'faint' }, words),
    worst && h('ul', { class: 'problems', 'aria-label': 'Problems' }, ...shown),
    folded.length > 0 && h('details', {}, rest, h('ul', { class: 'problems' }, ...folded)),
  );
}

/**
 * @param {Cause} cause
 * @param {MemberReport[]} members
 */
function entry(
  { problem: { name, severity, subject, text, command }, reporters, subjects = [], details = [] },
  members,
) {
  const place = subjects[0] ?? reporters[0];
  const urls = members.find((member) => nameOf(member) === place)?.client_urls;
  // The healthy members that report a slow or dead one are not named beside it.
  const witnesses = subjects.length ? '' : `reported by ${reporters.join(', ')}`;
  const about = subjects.join(', ') || subject;
  const largest = h('a', { href: address('keys', '', { by: 'size' }) }, 'Show what occupies the space');
  return h(
    'li',
    { class: `is-${severity}` },
    h(
      'p',
      { class: 'title' },
      h('span', { class: 'badge' }, severity),
      h('b', {}, name),
      about && h('span', {}, about),
      h('span', { class: 'faint' }, witnesses),
    ),
    ...[text, ...details].map((line) => h('p', {}, ...withCode(line))),
    name?.startsWith('Quota') && h('p', {}, largest),
    command && h('div', { class: 'command' }, ...problemCommand(command, place, urls)),
  );
}

/** Shows what is between backticks as code. @param {string} text */
const withCode = (text) => text.split(/`([^`]*)`/).map((part, at) => (at % 2 ? h('code', {}, part) : part));

/**
 * The certificates in use, the first to expire at the top.
 * @param {MemberReport[]} members
 */
function certificates(members) {
  const all = members.flatMap((member) =>
    (member.overview?.certificates?.expiries ?? []).map((expiry) => ({ ...expiry, user: nameOf(member) })),
  );
  /** @type {Map<string, typeof all>} */
  const alike = new Map();
  for (const one of all.toSorted((one, other) => Number(one.time) - Number(other.time))) {
    const identity = `${dateTime(one.time).slice(0, 10)} ${one.description}`;
    alike.set(identity, [...(alike.get(identity) ?? []), one]);
  }
  const rows = [...alike.values()].map((group) => {
    const [{ description, time }] = group;
    const left = Number(time) - Date.now() / 1000;
    const users = group.map(({ user }) => user).sort();
    return [description, users.join(', '), dateTime(time), left < 0 ? 'expired' : duration(left)];
  });
  /** @type {[string, string?][]} */
  const columns = [['Certificate'], ['Used by'], ['Valid until', 'number wide'], ['Expires in', 'number']];
  return rows.length ? [h('h2', {}, 'Certificates'), table('Certificates', columns, rows)] : [];
}

/**
 * Each replica below its source, by its newest report.
 * @param {MemberReport[]} members
 * @param {import('./messages').Member[]} listed
 */
function replicaTree(members, listed) {
  const reports = members.flatMap(({ overview }) => overview?.replicas ?? []);
  const oldestFirst = reports.toSorted((one, other) => (other.silence ?? 0) - (one.silence ?? 0));
  const replicas = new Map(oldestFirst.map((replica) => [replica.id, replica]));
  // Copies of a data directory share an ID.
  const distinct = new Map(oldestFirst.map((replica) => [`${replica.id} ${replica.name}`, replica]));
  const sorted = [...distinct.values()].toSorted((one, other) => (one.name ?? '').localeCompare(other.name ?? ''));
  const left = new Set(sorted);
  /** @type {(replica: Replica, depth: number) => import('./messages').Child[][]} */
  const branch = (replica, depth) => {
    if (!left.delete(replica)) return [];
    const source =
      replicas.get(replica.source_id ?? '') ??
      members.find((member) => member.id === replica.source_id) ??
      listed.find((member) => member.ID === replica.source_id);
    const row = [
      h('span', { title: `ID ${id(replica.id)}` }, `${'\u2003'.repeat(depth)}${replica.name}`),
      replica.is_current ? h('span', { class: 'follower' }, 'current') : h('span', { class: 'bad' }, 'not current'),
      brief(replica.lag ?? 0),
      source?.name ?? (replica.source_id ? id(replica.source_id) : 'none'),
      count(replica.watchers),
      replica.cairn_version ?? 'unknown',
      h('code', {}, replica.client_urls?.join(' ') ?? ''),
    ];
    const followers = sorted.filter((other) => other.source_id === replica.id);
    return [row, ...followers.flatMap((follower) => branch(follower, depth + 1))];
  };
  // Reports of different ages can form a circle, which has no root.
  const roots = sorted.filter((replica) => !replicas.has(replica.source_id ?? ''));
  const rows = [...roots, ...sorted].flatMap((replica) => branch(replica, 0));
  if (rows.length === 0) return [];
  return [
    h('h2', {}, 'Replicas'),
    table(
      'Replicas',
      [
        ['Replica'],
        ['State', 'word'],
        ['Lag', 'number'],
        ['Source', 'wide'],
        ['Watchers', 'number wide'],
        ['Version', 'wide'],
        ['Client URLs', 'wide'],
      ],
      rows,
    ),
  ];
}

/**
 * @param {number} all
 * @param {number} down
 * @param {MemberReport | undefined} leader
 */
function summary(all, down, leader) {
  const led = leader ? `The leader is ${nameOf(leader)}.` : 'There is no leader.';
  if (down) return `${all - down} of ${all} members ${all - down === 1 ? 'is' : 'are'} reachable. ${led}`;
  return all === 1 && leader ? 'The only member is up.' : `All ${all} members are up. ${led}`;
}

/**
 * @param {MemberReport[]} members
 * @param {string} self
 * @param {MemberReport | undefined} leader
 */
function memberTable(members, self, leader) {
  const committed = leader?.overview && Number(leader.overview.committed_index ?? 0);
  const rows = members.map((member) => {
    const { overview } = member;
    const role = member === leader ? 'leader' : member.is_learner ? 'learner' : 'follower';
    // Without a report, the leader knows how much of the log the member has; but nothing if it was down since the election.
    const reached =
      overview?.applied_index ?? leader?.overview?.peers?.find((peer) => peer.id === member.id)?.matched_index;
    const url = member.client_urls?.find((url) => /^https?:/.test(url));
    const isLinked = url && member.id !== self && overview && !session.proxied;
    const unknown = () => h('span', { class: 'faint' }, '–');
    return [
      h(
        'span',
        { title: `ID ${id(member.id)}` },
        isLinked ? h('a', { href: `${url}/console/` }, nameOf(member)) : nameOf(member),
        member.id === self && h('span', { class: 'faint' }, ' (this one)'),
      ),
      isUp(member, members) ? h('span', { class: role }, role) : absence(member, members),
      committed && reached ? count(Math.max(0, committed - Number(reached))) : unknown(),
      overview ? size(overview.db_size_in_use) : unknown(),
      overview ? size(overview.disk_free) : unknown(),
      overview ? count(overview.connections) : unknown(),
      overview ? duration(Number(overview.clock) / 1000 - Number(overview.started)) : unknown(),
      h('code', {}, member.client_urls?.join(' ') ?? ''),
    ];
  });
  return table(
    'Members',
    [
      ['Member'],
      ['State', 'word'],
      ['Entries behind', 'number'],
      ['In use', 'number wide'],
      ['Disk free', 'number wide'],
      ['Clients', 'number wide'],
      ['Uptime', 'number wide'],
      ['Client URLs', 'wide'],
    ],
    rows,
  );
}

/**
 * @param {Overview} own
 * @param {MemberReport[]} members
 */
function facts(own, members) {
  const all = members.flatMap(({ overview }) => overview ?? []);
  const sum = (/** @type {'connections' | 'watchers'} */ field) =>
    all.reduce((sum, overview) => sum + Number(overview[field] ?? 0), 0);
  const everywhere = own.is_replica ? 'on this replica' : 'on all members';
  const partial = all.length < members.length ? `on ${all.length} of ${members.length} members` : everywhere;
  const distinct = (/** @type {'cairn_version' | 'etcd_version'} */ field) =>
    [...new Set(all.map((overview) => overview[field]))].join(', ');
  const shareOf = (/** @type {Overview} */ { db_size_in_use = '0', quota }) =>
    quota ? Number(db_size_in_use) / Number(quota) : 0;
  // The first member to reach its quota stops all writes.
  const fullest = all.reduce((most, overview) => (shareOf(overview) > shareOf(most) ? overview : most), own);
  const share = shareOf(fullest);
  /** @type {[string, import('./messages').Child, import('./messages').Child][]} */
  const facts = [
    [
      'Database in use',
      size(fullest.db_size_in_use),
      fullest.quota
        ? h(
            'span',
            {},
            bar(share, share > 0.8 ? 'full' : 'part'),
            `${(share * 100).toFixed(0)} % of ${size(fullest.quota)}`,
          )
        : 'no quota',
    ],
    ['Keys', h('a', { href: address('keys') }, count(own.keys)), `revision ${count(own.header.revision)}`],
    ['Leases', h('a', { href: address('leases') }, count(own.leases)), ''],
    ['Clients', count(sum('connections')), partial],
    ['Watchers', count(sum('watchers')), partial],
    ['Cairn version', distinct('cairn_version'), `etcd API ${distinct('etcd_version')}`],
  ];
  const items = facts.map(([title, value, more]) =>
    h('div', {}, h('dt', {}, title), h('dd', {}, value), h('dd', { class: 'faint' }, more)),
  );
  return h('dl', { class: 'facts', 'aria-label': 'Totals' }, ...items);
}

/**
 * @param {Overview} own
 * @param {import('./messages').Point[]} points
 */
function curves(own, points) {
  const span = spanOf(points.map(({ time }) => Number(time)));
  const title = `The last ${span < HOUR ? `${span / 60} minutes` : 'hour'} on ${own.name}`;
  /** @type {[string, Exclude<keyof import('./messages').Point, 'time'>, (value: number) => string][]} */
  const charts = [
    ['Reads per second', 'reads_per_second', often],
    ['Writes per second', 'writes_per_second', often],
    ['Latency (p99)', 'p99', brief],
    ['Database file size', 'db_size', size],
  ];
  const figures = charts.map(([title, field, write]) =>
    curve(
      title,
      points.map((point) => [Number(point.time), Number(point[field] ?? 0)]),
      write,
    ),
  );
  const none = h('p', { class: 'faint' }, 'No data yet: the member has just started.');
  return [
    h('h2', {}, title),
    h('section', { class: 'curves', 'aria-label': title }, ...(points.length ? figures : [none])),
  ];
}

/**
 * Only the leader writes backups, so only its report counts.
 * @param {MemberReport | undefined} leader
 */
function backups(leader) {
  const line = (/** @type {import('./messages').Child[]} */ ...words) => h('p', {}, ...words);
  if (!leader) return [line('Unknown: only the leader writes backups, and this member has no leader.')];
  if (!leader.overview) return [line(`Unknown: there is no report from the leader, ${nameOf(leader)}.`)];
  const { backup } = leader.overview;
  if (!backup) {
    const why = [`The leader, ${nameOf(leader)}, runs without `, h('code', {}, '--backup-url'), '.'];
    return [line('No backups are written.'), h('p', { class: 'faint' }, ...why)];
  }
  if (!backup.time && backup.error)
    return [line('No backup is known to be restorable. The problems above have the cause.')];
  if (!backup.time) return [line('This leader has written no backup yet.')];
  const lastGoodDrill = backup.drill_time
    ? ['Last good restore drill: ', ago(backup.drill_time), '.']
    : ['No restore drill yet.'];
  const details = [
    `Revisions ${count(backup.oldest_revision)} to ${count(backup.revision)}. `,
    ...(backup.has_drill_failed ? ['The last restore drill failed.'] : lastGoodDrill),
  ];
  const from = backup.oldest_time ? `from ${dateTime(backup.oldest_time)} ` : '';
  return [
    line(`Restorable ${from}up to `, ago(backup.time), '.'),
    h('p', { class: 'faint' }, ...details, ` Full backup: ${size(backup.size)}.`),
  ];
}

/**
 * How far back the kept history reaches; nothing if none is kept or asked for.
 * @param {Overview} own
 */
function keptHistory({ history, compact_revision }) {
  if (!history) return undefined;
  const { seconds, floor, oldest_time, shortfall } = history;
  const written = oldest_time ? [', written ', ago(oldest_time)] : [];
  const reach =
    Number(compact_revision) > 0
      ? [`Reaches back to revision ${count(compact_revision)}`, ...written, '.']
      : ['Reaches back to the first revision.'];
  return h(
    'section',
    { class: 'full' },
    h('h2', {}, 'History'),
    h('p', {}, ...reach),
    shortfall && h('p', {}, `Less history is kept than --keep-history asks for: ${shortfall}.`),
    h(
      'p',
      { class: 'faint' },
      seconds && `The cluster keeps ${duration(Number(seconds))} of history. `,
      floor && `Clients see the history as compacted at revision ${count(floor)}.`,
    ),
  );
}

/**
 * What users without the role root may see.
 * @param {import('./messages').Members} members
 * @param {import('./messages').Status} status
 */
function withoutRoot({ members }, status) {
  const rows = members.map(({ ID, name, clientURLs, isLearner }) => [
    name || 'not started',
    ID === status.leader ? 'leader' : isLearner ? 'learner' : 'voting member',
    h('code', {}, clientURLs?.join(' ') ?? ''),
  ]);
  return [
    h('h1', {}, 'Cluster'),
    h('p', { class: 'lead' }, `${counted(members.length, 'member')}. This list does not show which are up.`),
    table('Members', [['Member'], ['Role'], ['Client URLs', 'wide']], rows),
    empty(
      'More details need the role root',
      'Health, load and sizes are hidden, because they concern all keys and clients. You can browse ',
      h('a', { href: address('keys') }, 'the keys that you may read'),
      '.',
    ),
  ];
}
