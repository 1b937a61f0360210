// Why requests are slow or fail, and the slowest recent requests of the whole cluster.

import { call } from './api.js';
import { notIncluded, range, requester } from './clients.js';
import { ago, h, table } from './dom.js';
import { address, brief, count, counted, duration, size, visible } from './text.js';

/** The periods by their values for `--since`, with their titles and seconds. */
const PERIODS = {
  '1m': { title: '1 minute', seconds: 60 },
  '10m': { title: '10 minutes', seconds: 600 },
  '1h': { title: '1 hour', seconds: 3600 },
};

/** A stage with a smaller share of a request's time is not shown. */
const SMALLEST_SHARE = 0.05;

/** @param {import('./messages').Place} place */
const since = ({ set }) =>
  Object.hasOwn(PERIODS, set.get('since') ?? '') ? /** @type {keyof typeof PERIODS} */ (set.get('since')) : '1m';

/** @type {import('./messages').Screen} */
export const slow = {
  title: () => 'Slow requests',
  every: () => 5,
  command: (place) => ({ words: ['cairn', 'slow', '--since', since(place)] }),
  show: async (place, signal) => {
    const chosen = since(place);
    /** @type {import('./messages').Slow} */
    const all = await call('inspect/slow', { seconds: PERIODS[chosen].seconds, whole_cluster: true }, signal);
    const { findings = [], requests = [] } = all;
    const tabs = Object.entries(PERIODS).map(([name, { title }]) =>
      h('a', { href: address('slow', '', { since: name }), 'aria-current': name === chosen && 'true' }, title),
    );
    const share = `${count(all.slow_count)} of ${counted(all.request_count, 'request')} lasted 25 ms or longer`;
    return [
      h('h1', {}, 'Slow requests'),
      h('div', { class: 'choice' }, 'Last', ...tabs),
      findings.length
        ? h('ul', { class: 'problems', 'aria-label': 'Causes' }, ...findings.map(cause))
        : h('p', { class: 'lead' }, all.summary),
      notIncluded(all.missing),
      requests.length > 0 && slowest(requests),
      h('p', { class: 'faint' }, `In the last ${duration(all.seconds ?? 0)}, ${share}.`),
    ];
  },
};

/** @param {import('./messages').Finding} finding */
const cause = ({ text, next_step, ended }) =>
  h(
    'li',
    {},
    h('div', {}, h('b', {}, visible(text)), ended && h('span', { class: 'faint' }, ' Last seen ', ago(ended), '.')),
    h('div', {}, ...next_step.split('`').map((part, at) => (at % 2 ? h('code', { class: 'word' }, part) : part))),
  );

/** @param {import('./messages').TimedRequest} request */
function stages({ stages = {}, seconds = 0 }) {
  const shares = Object.entries(stages).map(([stage, time]) => ({ stage, share: time / seconds }));
  const shown = shares.filter(({ share }) => share >= SMALLEST_SHARE).sort((a, b) => b.share - a.share);
  return shown.map(({ stage, share }) => `${stage} ${count(100 * share)}%`).join(', ');
}

/** @param {import('./messages').TimedRequest[]} requests */
function slowest(requests) {
  const rows = requests.map((request) => {
    const more = Number(request.operations ?? 0) - 1;
    return [
      h('span', {}, `${request.method} `, more >= 0 && range(request), more > 0 && ` and ${count(more)} more`),
      brief(request.seconds ?? 0),
      stages(request),
      h('span', { class: request.error && 'bad' }, visible(request.error ?? request.code)),
      size(request.bytes),
      requester(request.client),
      visible(request.process),
      ago(request.time),
    ];
  });
  return table(
    'Slowest requests',
    [
      ['Request', 'name'],
      ['Took', 'number'],
      ['Stages'],
      ['Result', 'name wide'],
      ['Size', 'number wide'],
      ['Client', 'wide'],
      ['At', 'word wide'],
      ['Ended', 'number wide'],
    ],
    rows,
  );
}
