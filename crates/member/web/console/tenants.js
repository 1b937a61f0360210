// The tenants: prefixes with a quota.

import { call } from './api.js';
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
