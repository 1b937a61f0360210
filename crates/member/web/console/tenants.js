// The tenants: prefixes with a quota.

import { call, Refusal, session } from './api.js';
import { bar, empty, h, table } from './dom.js';
import { address, count, name, size } from './text.js';

/** @typedef {import('./messages').MemberReport} MemberReport */
/** @typedef {import('./messages').Tenant} Tenant */

/** The percentage of its quota at which the members report a tenant, too. */
const WARN_PERCENT = 80;

/** The most tenants in the table of the cluster's screen, and the most that are named as slowed. */
const ROWS = 10;
const WARNINGS = 3;

/** @type {import('./messages').Screen} */
export const tenants = {
  title: () => 'Tenants',
  every: () => 5,
  command: () => ({ words: ['cairn', 'tenant', 'list'] }),
  show: async (_place, signal) => {
    const { all, shortenedBy } = merge((await call('inspect/members', {}, signal)).members);
    const none = empty('There are no tenants', 'Create one with ', h('code', {}, 'cairn tenant set'));
    return [h('h1', {}, 'Tenants'), ...limits(all, shortenedBy), all.length ? tenantTable(all) : none];
  },
};

/** @param {Tenant} tenant */
const shareOf = ({ bytes = '0', quota }) => Number(bytes) / Number(quota);

/** Rounded down, as the members do. @param {Tenant} tenant */
const percentOf = ({ bytes = '0', quota }) => Math.floor((Number(bytes) * 100) / Number(quota));

/** @param {Tenant} tenant */
const isNearlyFull = (tenant) => percentOf(tenant) >= WARN_PERCENT;

/**
 * The tenants, fullest first, with the refusals of all members. Their sizes are those of the most current member.
 * @param {MemberReport[]} reports
 */
function merge(reports) {
  const overviews = reports.flatMap(({ overview }) => (overview?.tenants ? [overview] : []));
  const [newest] = overviews.toSorted((one, other) => Number(other.applied_index) - Number(one.applied_index));
  /** @type {Map<string, number>} */
  const sums = new Map();
  for (const { name, refusals = '0' } of overviews.flatMap(({ tenants = [] }) => tenants))
    sums.set(name, (sums.get(name) ?? 0) + Number(refusals));
  const all = (newest?.tenants ?? []).map((tenant) => ({ ...tenant, refusals: String(sums.get(tenant.name)) }));
  all.sort((one, other) => shareOf(other) - shareOf(one));
  return { all, shortenedBy: newest?.history?.shortened_by };
}

/**
 * The fullest tenants; nothing if there is none.
 * @param {MemberReport[]} reports
 */
export function fullestTenants(reports) {
  const { all } = merge(reports);
  if (!all.length) return [];
  const more = h('p', {}, h('a', { href: address('tenants') }, `All ${count(all.length)} tenants`));
  return [h('h2', {}, 'Tenants'), tenantTable(all.slice(0, ROWS)), all.length > ROWS && more];
}

/**
 * A sentence for each tenant whose old versions take the room of the others.
 * @param {Tenant[]} all
 * @param {string} [shortenedBy]
 */
function limits(all, shortenedBy) {
  const slowed = all.filter((tenant) => tenant.is_short_of_space).slice(0, WARNINGS);
  const sentences = slowed.map(({ name }) => `Tenant ${name} is slowed, because the database is nearly full.`);
  if (shortenedBy) sentences.push(`The writes of tenant ${shortenedBy} shorten the kept history of all tenants.`);
  return sentences.map((text) => h('p', { class: 'bad' }, text));
}

/** @param {Tenant[]} all */
function tenantTable(all) {
  const rows = all.map((tenant) => [
    h('a', { href: address('keys', atob(tenant.prefix)) }, tenant.name),
    h('code', {}, name(atob(tenant.prefix))),
    size(tenant.bytes),
    tenant.write_rate ? `${size(tenant.quota)}, ${size(tenant.write_rate)}/s` : size(tenant.quota),
    h(
      'span',
      { class: isNearlyFull(tenant) ? 'share bad' : 'share' },
      h('span', { class: 'wide' }, bar(shareOf(tenant), isNearlyFull(tenant) ? 'full' : 'part')),
      `${count(percentOf(tenant))} %`,
    ),
    count(tenant.refusals),
  ]);
  return table(
    'Tenants',
    [['Tenant'], ['Prefix', 'wide'], ['Size', 'number wide'], ['Quota', 'number'], ['Used'], ['Refusals', 'number']],
    rows,
  );
}

/**
 * A sentence for each quota that applies to all keys of a folder.
 * @param {string} folder
 * @param {AbortSignal} signal
 */
export async function quotas(folder, signal) {
  /** @type {import('./messages').Overview} */
  const { tenants = [] } = await call('inspect/overview', {}, signal);
  return tenants
    .filter(({ prefix }) => folder.startsWith(atob(prefix)))
    .map((tenant) =>
      h(
        'p',
        { class: isNearlyFull(tenant) ? 'bad' : 'faint' },
        `Tenant ${tenant.name} (${name(atob(tenant.prefix))}) has used ${count(percentOf(tenant))} % `,
        `of its quota of ${size(tenant.quota)}.`,
      ),
    );
}

/**
 * The tenants that have keys in a range. Only root may list them.
 * @param {import('./messages').KeyRange} range
 */
export async function tenantsOf({ start, end }) {
  /** @type {import('./messages').Overview} */
  const { tenants = [] } = await call('inspect/overview');
  const overlaps = (/** @type {string} */ prefix) =>
    start.startsWith(prefix) || (start < prefix && (end === '\0' || prefix < end));
  return tenants.filter(({ prefix }) => overlaps(atob(prefix)));
}

/** @param {string} tenant */
export const raiseCommand = (tenant) => h('code', {}, `cairn tenant set ${tenant} --quota SIZE`);

/**
 * Names the quota that has refused a write in a range, and the remedy. Empty for any other error.
 * @param {unknown} error
 * @param {import('./messages').KeyRange} range
 * @returns {Promise<import('./messages').Child[]>}
 */
export async function quotaAdvice(error, range) {
  if (!(error instanceof Refusal && error.isOutOfSpace)) return [];
  try {
    /** @type {import('./messages').Status} */
    const { errors = [] } = await call('maintenance/status');
    if (errors.some((line) => line.includes('alarm:NOSPACE')))
      return [' The database has reached its quota. The screen Cluster shows root how to free space.'];
    if (!session.isRoot)
      return [
        ' The tenant of these keys has no room. Delete some of its keys, or ask root to run ',
        raiseCommand('NAME'),
        '.',
      ];
    const room = (/** @type {Tenant} */ { quota, bytes = '0' }) => Number(quota) - Number(bytes);
    const refusing = (await tenantsOf(range)).filter(({ refusals }) => refusals);
    const [tenant] = refusing.toSorted((one, other) => room(one) - room(other));
    if (!tenant) return [];
    if (tenant.is_short_of_space)
      return [` The database is nearly full, so writes of tenant ${tenant.name} are refused until a compaction.`];
    const fact = ` Tenant ${tenant.name} would exceed its quota of ${size(tenant.quota)}.`;
    return [`${fact} Delete some of its keys, or run `, raiseCommand(tenant.name), '.'];
  } catch {
    // The refusal is shown without advice.
    return [];
  }
}
