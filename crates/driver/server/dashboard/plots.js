// Plots over time, with axes and marks.

import { h } from './dom.js';

/** The height of the drawing, in pixels. */
const HEIGHT = 64;
/** The distances between the labels of the time axis, in minutes. */
const TICK_MINUTES = [1, 2, 15, 30, 60, 120, 180, 360];
const TICKS_MAX = 4;
const MARKS = { restart: 'Restart, eviction or failover', rollout: 'Rollout' };

const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' });
const figure = (value) => value.toLocaleString('en', { maximumSignificantDigits: 3 });

function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat());
  return element;
}

/** The next round number, whose half is round too. */
function ceiling(peak) {
  const power = 10 ** Math.floor(Math.log10(peak || 1));
  return [1, 2, 4, 6, 8, 10].map((factor) => factor * power).find((round) => round >= peak);
}

/** Round times of the local day between `start` and `end`. */
function ticks(start, end) {
  const step = 60 * (TICK_MINUTES.find((minutes) => end - start <= TICKS_MAX * minutes * 60) ?? TICK_MINUTES.at(-1));
  const offset = new Date(end * 1000).getTimezoneOffset() * 60;
  const times = [];
  for (let time = Math.ceil((start - offset) / step) * step + offset; time < end; time += step) times.push(time);
  return times;
}

/**
 * One line. `range` is `{ start, step, points }` in seconds, with a point or a hole for each step. A point has the value `field`,
 * which leaves a gap if it is null, and may have the marks `restart` and `rollout`.
 */
export function plot(range, field, title, unit) {
  const { start, step } = range;
  const points = Array.from(range.points);
  const values = points.map((point) => point?.[field]);
  const shown = (value) => (value == null ? '–' : `${figure(value)} ${unit}`.trimEnd());
  const peak = Math.max(0, ...values.filter((value) => value != null));
  const top = ceiling(peak);
  const y = (value) => HEIGHT * (1 - value / top);
  const x = (at) => `${((100 * at) / points.length).toFixed(2)}%`;

  const segment = (value, at) => (value == null ? '' : `${values[at - 1] == null ? 'M' : 'L'}${at} ${y(value).toFixed(1)}h1`);
  const line = svg('svg', { viewBox: `0 0 ${points.length} ${HEIGHT}`, preserveAspectRatio: 'none', width: '100%', height: HEIGHT },
    svg('path', { d: values.map(segment).join('') }));
  const levels = [0, top / 2, top].flatMap((value) => [
    svg('line', { class: 'grid', x1: 0, x2: '100%', y1: y(value), y2: y(value) }),
    svg('text', { class: 'level', x: -6, y: y(value) + 4 }, figure(value)),
  ]);
  const times = ticks(start, start + step * points.length).flatMap((time) => {
    const at = x((time - start) / step);
    return [
      svg('line', { class: 'grid', x1: at, x2: at, y1: HEIGHT, y2: HEIGHT + 4 }),
      svg('text', { class: 'time', x: at, y: HEIGHT + 16 }, clock(time)),
    ];
  });
  const marks = points.flatMap((point, at) => Object.keys(MARKS).filter((mark) => point?.[mark]).map((mark) =>
    svg('line', { class: `mark ${mark}`, x1: x(at + 0.5), x2: x(at + 0.5), y1: -6, y2: mark === 'restart' ? 2 : HEIGHT },
      svg('title', {}, `${MARKS[mark]}, about ${clock(start + at * step)}`))));
  const label = `${title}, at most ${shown(peak)}`;
  return h(`div.plot.${field}`, { 'data-key': field },
    h('dt', {}, title),
    h('dd', {}, shown(values.at(-1) ?? values.at(-2)), h('small', {}, ` peak ${shown(peak)}`),
      h('div.drawing', {}, svg('svg', { role: 'img', 'aria-label': label }, levels, times, marks, line))));
}

/** Names the marks that a range has. */
export const legend = ({ points }) =>
  Object.keys(MARKS).filter((mark) => points.some((point) => point?.[mark])).map((mark) => h(`span.legend.${mark}`, {}, MARKS[mark]));
