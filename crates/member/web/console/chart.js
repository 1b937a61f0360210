// Curves of the last hour.

import { h, svg } from './dom.js';
import { dateTime } from './text.js';

export const HOUR = 3600;

/** The time axis grows by so many seconds until it has an hour. */
const STEP = 300;

/** The seconds on the time axis. @param {number[]} times */
export function spanOf(times) {
  const known = (times.at(-1) ?? 0) - (times[0] ?? 0);
  return Math.min(HOUR, (Math.floor(known / STEP) + 1) * STEP);
}

/** Points are ten seconds apart; a member that did not run has none. */
const GAP = 25;

/** The size of a picture, which is stretched to its place. */
const [WIDTH, HEIGHT] = [1000, 40];

/**
 * A curve with the newest value, the highest one, and the one under the pointer.
 * @param {string} title
 * @param {[time: number, value: number][]} points In the order of time, in seconds since 1970.
 * @param {(value: number) => string} write
 */
export function curve(title, points, write) {
  const end = points.at(-1)?.[0] ?? Date.now() / 1000;
  const begin = end - spanOf(points.map(([time]) => time));
  const [, last] = points.at(-1) ?? [0, 0];
  const highest = points.reduce((high, point) => (point[1] > high[1] ? point : high), [end, 0]);
  const value = h('b', {}, write(last));
  const caption = `peak: ${write(highest[1])} at ${clock(highest[0])}`;
  const scale = h('small', {}, caption);
  const point = (/** @type {PointerEvent} */ event) => {
    // The elements on the page, which may be those of an earlier look.
    const figure = /** @type {Element} */ (event.currentTarget);
    const { left, width } = figure.getBoundingClientRect();
    const time = begin + ((event.clientX - left) / width) * (end - begin);
    const near = points.reduce(
      (best, point) => (Math.abs(point[0] - time) < Math.abs(best[0] - time) ? point : best),
      points[0],
    );
    const small = figure.querySelector('small');
    if (near && small) small.textContent = `${clock(near[0])}: ${write(near[1])}`;
  };
  const leave = (/** @type {PointerEvent} */ event) => {
    const small = /** @type {Element} */ (event.currentTarget).querySelector('small');
    if (small) small.textContent = caption;
  };
  const label = `${title}: now ${write(last)}, ${caption}`;
  const frame = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': label };
  return h(
    'figure',
    { class: 'curve', onpointermove: point, onpointerleave: leave },
    h('figcaption', {}, title, value),
    svg('svg', frame, svg('path', { d: path(points, begin, end, highest[1]) })),
    scale,
  );
}

/** @param {number} time */
const clock = (time) => dateTime(String(time)).slice(11);

/**
 * @param {[time: number, value: number][]} points
 * @param {number} begin
 * @param {number} end
 * @param {number} highest
 */
function path(points, begin, end, highest) {
  let before = Number.NEGATIVE_INFINITY;
  const steps = points
    .filter(([time]) => time >= begin)
    .map(([time, value]) => {
      const command = time - before > GAP ? 'M' : 'L';
      before = time;
      return `${command}${(((time - begin) / (end - begin || 1)) * WIDTH).toFixed(1)} ${(HEIGHT - 1 - (value / (highest || 1)) * (HEIGHT - 2)).toFixed(1)}`;
    });
  return steps.join('');
}
