// The plots of an object's page: the member's record of the last day, or the requests since the page opened.

import { h, quiet, section } from './dom.js';
import { kinds } from './kinds.js';
import { pending } from './live.js';
import { legend, plot } from './plots.js';
import { liveRequests, rates, requestPlots, sum } from './requests.js';

/** A shorter history is drawn on an axis of this many intervals. */
const INTERVALS_MIN = 12;

/** The points of a series, on the same time axis as the other series of its history. */
function rangeOf({ now, intervalSeconds: step, boundsMicros, series }, { resource, intervals }) {
  const last = now - (now % step);
  const start = Math.min(last - (INTERVALS_MIN - 1) * step, ...series.map((one) => one.intervals[0]?.start ?? last));
  const points = new Array((last - start) / step + 1);
  for (const interval of intervals) {
    // A Service has no pods of its own, so it shows the marks of its workloads.
    const marked = resource === 'services' ? series.map((one) => one.intervals.find(({ start }) => start === interval.start)) : [interval];
    points[(interval.start - start) / step] = {
      ...rates(interval, boundsMicros),
      cpu: interval.cpuMillis,
      memory: interval.memoryKib && interval.memoryKib / 1024,
      restart: marked.some((found) => found?.restart),
      rollout: marked.some((found) => found?.rollout),
    };
  }
  return { start, step, points };
}

/** A section for each series of the response of `/dashboard/history`. */
export function day(history, isOwn) {
  if (!history.series.length) return quiet('This member has no measurements of it yet, or already keeps those of too many others.');
  return history.series.map((series) => {
    const { resource, name, intervals } = series;
    const range = rangeOf(history, series);
    const isIngress = resource === 'services';
    const title = isIngress ? 'Requests through the Ingress' : isOwn(series) ? 'Usage' : `${kinds.get(resource)?.name ?? resource} ${name}`;
    const hasUsage = !isIngress && intervals.some(({ cpuMillis, memoryKib }) => cpuMillis != null || memoryKib != null);
    const hasRequests = intervals.some(({ latencies }) => sum(latencies) > 0);
    // A pod that crashes at once has never run while a sample was taken.
    if (!hasUsage && !hasRequests) return null;
    return section(title,
      h('dl.card.plots', {},
        hasUsage && [plot(range, 'cpu', 'CPU in millicores', ''), plot(range, 'memory', 'Memory', 'MiB')],
        hasRequests && requestPlots(range)),
      quiet(legend(range)));
  });
}

/** Starts the polls for the plots of a subject whose pods are `pods`. Gives the function that draws them. */
export function plots(scope, { kind, object: { metadata } }, pods) {
  const history = scope.poll('/coracle/v1/dashboard/history', { namespace: metadata.namespace, uid: metadata.uid });
  const isOwn = ({ resource, name }) => resource === kind.id && name === metadata.name;
  const isOwnPod = ({ resource, name }) => resource === 'pods' && pods.rows.some(({ object }) => object.metadata.name === name);
  const follow = liveRequests(scope, metadata.namespace);
  const sources = [['Requests', follow(isOwnPod)], ['Requests through the Ingress', follow((item) => kind.id === 'services' && isOwn(item))]];
  let isLive = false;
  const choice = (text, value) => h('button', {
    'aria-pressed': String(isLive === value),
    onclick: () => {
      isLive = value;
      scope.changed();
    },
  }, text);
  return () => {
    // The live points accumulate while they are hidden.
    const counted = sources.map(([title, read]) => ({ title, ...read() })).filter(({ range }) => range);
    const live = counted.map(({ title, range, totals }) => section(title, h('dl.card.plots', {}, requestPlots(range)), quiet(totals)));
    return h('div.history', { 'data-key': 'history' },
      counted.length > 0 && h('div.tools', {}, choice('Last day', false), choice('Live', true)),
      isLive && counted.length ? live : (pending(history) ?? day(history.value, isOwn)));
  };
}
