// The diagnosis of `coracle why` for one object.

import { age, dot, h, quiet, section } from './dom.js';
import { moment } from './events.js';
import { TONES } from './health.js';
import { JUDGED } from './kinds.js';
import { pending } from './live.js';

/** The kinds that the server explains. */
export const EXPLAINED = [...JUDGED, 'persistentvolumeclaims'];

const moments = (title, items) => items.length > 0 && section(title, h('ul.card', {},
  items.map(({ time, object, text, warning }) => moment({ time, text, head: object, isWarning: warning }))));

const incident = ({ time, first, count, pod, node, reason, cause }) => ({
  time,
  object: `pod/${pod} on ${node}`,
  text: count > 1 ? `${cause} (${count} times, first ${age(first)} ago)` : cause,
  warning: reason !== 'NodeRestarted',
});

export function whyTab(scope, subject) {
  const { namespace = '', name } = subject.object.metadata;
  const answer = scope.poll('/coracle/v1/why', { kind: subject.kind.name, namespace, name });
  return scope.show(h('div'), () => pending(answer) ?? diagnosis(answer.value));
}

export const verdictCard = ({ verdict, cause }, more) =>
  h('div.card.verdict', {}, h('small', {}, dot(TONES[verdict]), verdict), h('p.cause', {}, cause), more);

function diagnosis({ verdict, cause, details, advice, incidents, changes, timeline, logs, unread }) {
  const step = ({ text, command }) => h('li', {}, h('p', {}, text), command && h('code.command', {}, command));
  return [
    verdictCard({ verdict, cause }, details.map((text) => quiet(text))),
    advice.length > 0 && section('What to do', h('ul.card', {}, advice.map(step))),
    moments('In the last day', incidents.toReversed().map(incident)),
    moments('Changes just before', changes),
    logs.map(({ pod, container, instance, lines }) =>
      section(`Last lines of ${container} in ${pod}: ${instance}`, h('pre.card', {}, lines.join('\n')))),
    moments('Timeline', timeline),
    unread.length > 0 && section('Not readable', unread.map((text) => quiet(text))),
  ];
}
