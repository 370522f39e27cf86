// The rates and latencies of HTTP requests, and their live course from the members' counters.

import { count } from './dom.js';
import { POLL_MS } from './live.js';
import { plot } from './plots.js';

/** Five minutes of polls. */
const POINTS_MAX = 60;

export const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** The latency in milliseconds below which `share` of the requests lie. Like Prometheus, it interpolates within a bucket. */
function quantile(share, buckets, boundsMicros) {
  let rank = share * sum(buckets);
  if (!rank) return null;
  for (const [at, bound] of boundsMicros.entries()) {
    const lower = boundsMicros[at - 1] ?? 0;
    if (rank <= buckets[at]) return (lower + ((bound - lower) * rank) / buckets[at]) / 1000;
    rank -= buckets[at];
  }
  return boundsMicros.at(-1) / 1000;
}

/** The point for the requests of some milliseconds. */
export const rates = ({ millis, latencies, serverErrors }, boundsMicros) => ({
  requests: millis ? (1000 * sum(latencies)) / millis : null,
  errors: millis ? (1000 * serverErrors) / millis : null,
  median: quantile(0.5, latencies, boundsMicros),
  slow: quantile(0.99, latencies, boundsMicros),
});

export const requestPlots = (range) => [
  plot(range, 'requests', 'Requests', '/s'),
  plot(range, 'errors', 'Server errors', '/s'),
  plot(range, 'median', 'Median latency', 'ms'),
  plot(range, 'slow', '99th percentile', 'ms'),
];

/** The rates and latencies between two polls, over the counters that `isShown` selects. */
function between(before, now, isShown) {
  const earlier = new Map(before.list.items.map((item) => [item.source, item]));
  const gains = now.list.items.filter(isShown).map((item) => {
    // A new counter starts at zero, unless its member has merely missed the earlier poll.
    const last = earlier.get(item.source) ?? (before.list.complete ? null : item);
    const isReset = !last || last.requests > item.requests;
    return (read) => read(item) - (isReset ? 0 : read(last));
  });
  const gained = (read) => sum(gains.map((gain) => gain(read)));
  const { boundsMicros } = now.list;
  const latencies = [...boundsMicros, Infinity].map((_, at) => gained((item) => item.latencies[at]));
  return { at: now.at, ...rates({ millis: now.at - before.at, latencies, serverErrors: gained((item) => item.serverErrors) }, boundsMicros) };
}

/** Places points on a time axis that ends now. A point covers the steps since the one before it. */
function rangeOf(polled) {
  const step = POLL_MS / 1000;
  const start = Date.now() / 1000 - POINTS_MAX * step;
  const points = new Array(POINTS_MAX);
  let from;
  for (const point of polled) {
    const at = Math.min(POINTS_MAX - 1, Math.floor((point.at / 1000 - start) / step));
    if (at >= 0) points.fill(point, Math.min(from ?? at, at), at + 1);
    from = Math.max(0, at + 1);
  }
  return { start, step, points };
}

/**
 * Follows the counters of a namespace. Gives a function that takes a filter of counters, and gives in turn the function that reads
 * their `{ range, totals }`. That one gives null until a selected counter has a request.
 */
export function liveRequests(scope, namespace) {
  const counters = scope.poll('/coracle/v1/dashboard/requests', { namespace });
  return (isShown) => {
    let points = [];
    let last;
    return () => {
      const list = counters.value;
      if (list && list !== last?.list) {
        const now = { list, at: Date.now() };
        if (last) points = [...points, between(last, now, isShown)].slice(-POINTS_MAX);
        last = now;
      }
      const items = last?.list.items.filter(isShown) ?? [];
      if (!items.length) return null;
      const total = (name) => sum(items.map((item) => item[name]));
      const missing = last.list.complete ? '' : ' A member is not responding, so its requests are missing.';
      const totals = `${count(total('requests'), 'request')} and ${count(total('serverErrors'), 'server error')} so far.${missing}`;
      return { range: rangeOf(points), totals };
    };
  };
}
