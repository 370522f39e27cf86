// Events, the newest first.

import { age, dot, h, quiet } from './dom.js';
import { reference } from './kinds.js';
import { filtered, limited } from './list.js';
import { pending } from './live.js';

const timeOf = (event) =>
  event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;

/** One line of a timeline. */
export const moment = ({ key, time, isWarning, head, text }) =>
  h('li.moment', { 'data-key': key },
    dot(isWarning ? 'bad' : 'off'),
    h('div', {}, h('div.head', {}, head), h('div.quiet', {}, text)),
    h('time.quiet', { title: time }, age(time)));

export function eventList(collection, { matches = () => true, namesObject = true } = {}) {
  const events = collection.rows
    .map(({ object }) => object)
    .filter(({ type, reason, message, involvedObject }) => matches(type, reason, message, involvedObject.name))
    .sort((a, b) => Date.parse(timeOf(b)) - Date.parse(timeOf(a)) || b.metadata.resourceVersion - a.metadata.resourceVersion);
  if (!events.length) return pending(collection) ?? quiet('There are no Events.');
  const line = (event) => {
    const { metadata, involvedObject, reason, type, message } = event;
    const times = event.series?.count ?? event.count;
    const head = [
      h('strong', {}, reason),
      namesObject && reference(involvedObject, involvedObject.namespace),
      times > 1 && h('span.quiet', {}, `${times} times`),
    ];
    return moment({ key: metadata.uid, time: timeOf(event), isWarning: type === 'Warning', head, text: message });
  };
  return limited(events, (shown) => h('ul.card', {}, shown.map(line)));
}

export function eventsPage(scope, namespace) {
  const events = scope.watch('events', namespace);
  return filtered(scope, 'Events', (matches) => eventList(events, { matches }));
}
