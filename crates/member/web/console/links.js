// Which members are up, and the links between them, by the reports of all members.

import { ago, h, table } from './dom.js';
import { brief, id } from './text.js';

/** @typedef {import('./messages').MemberReport} MemberReport */
/** @typedef {import('./messages').Peer} Peer */

/** @param {MemberReport} member */
export const nameOf = (member) => member.name || id(member.id);

/** What others report about a member. @type {(member: MemberReport, others: MemberReport[]) => Peer[]} */
const viewsOf = (member, others) =>
  others.flatMap(({ overview }) => overview?.peers?.filter((peer) => peer.id === member.id) ?? []);

/**
 * Whether a member responds, or a cut link explains its silence while another member reaches it. The links of a frozen
 * member look sound for several seconds, so they alone prove nothing.
 * @param {MemberReport} member
 * @param {MemberReport[]} members
 */
export function isUp(member, members) {
  const views = viewsOf(member, members);
  const isReached = views.some((peer) => peer.is_connected && !peer.has_bad_link);
  return Boolean(member.is_reachable) || (isReached && views.some((peer) => !peer.is_connected));
}

/** @param {Peer[]} views */
function lastSeen(views) {
  const time = Math.max(0, ...views.map((peer) => Number(peer.disconnected_since ?? 0)));
  return time > 0 && h('div', { class: 'faint' }, 'lost ', ago(time));
}

/**
 * The state of a member that is not up.
 * @param {MemberReport} member
 * @param {MemberReport[]} members
 */
export const absence = (member, members) =>
  h('div', { class: 'bad' }, member.name ? 'unreachable' : 'not started', lastSeen(viewsOf(member, members)));

/**
 * The links between the members that are up, faulty ones first.
 * @param {MemberReport[]} members
 */
export function linksOf(members) {
  const up = members.filter((member) => isUp(member, members));
  const links = up.flatMap((one, at) =>
    up.slice(at + 1).map((other) => {
      const views = [...viewsOf(one, [other]), ...viewsOf(other, [one])];
      const isCut = views.some((peer) => !peer.is_connected);
      const fault = isCut ? 'cut' : views.some((peer) => peer.has_bad_link) ? 'unsteady' : '';
      return { ends: `${nameOf(one)} and ${nameOf(other)}`, views, fault };
    }),
  );
  return links.sort((one, other) => Number(!one.fault) - Number(!other.fault));
}

/** @param {ReturnType<typeof linksOf>} links */
export function linkTable(links) {
  if (!links.length) return [];
  const rows = links.map(({ ends, views, fault }) => {
    const time = Math.max(0, ...views.map((peer) => Number(peer.round_trip_microseconds ?? 0)));
    const state = fault ? h('div', { class: 'bad' }, fault, lastSeen(views)) : 'connected';
    return [ends, views.length ? state : 'unknown', time && fault !== 'cut' ? brief(time / 1e6) : '–'];
  });
  return [h('h2', {}, 'Links'), table('Links', [['Between'], ['State', 'word'], ['Round trip', 'number']], rows)];
}
