// The diagnosis of `coracle why` for one object.

import { dot, h, quiet, section } from './dom.js';
import { moment } from './events.js';
import { WORKLOADS } from './kinds.js';
import { pending } from './live.js';

/** The kinds that the server explains. */
export const EXPLAINED = [
  ...WORKLOADS, 'pods', 'replicasets.apps', 'replicationcontrollers', 'jobs.batch', 'cronjobs.batch', 'services',
  'persistentvolumeclaims', 'nodes',
];
const TONES = { Healthy: 'good', Waiting: 'wait', Failing: 'bad' };

const moments = (title, items) => items.length > 0 && section(title, h('ul.card', {},
  items.map(({ time, object, text, warning }) => moment({ time, text, head: object, isWarning: warning }))));

export function whyTab(scope, subject) {
  const { namespace = '', name } = subject.object.metadata;
  const answer = scope.poll('/coracle/v1/why', { kind: subject.kind.name, namespace, name });
  return scope.show(h('div'), () => pending(answer) ?? diagnosis(answer.value));
}

function diagnosis({ verdict, cause, details, advice, changes, timeline, logs, unread }) {
  const step = ({ text, command }) => h('li', {}, h('p', {}, text), command && h('code.command', {}, command));
  return [
    h('div.card.verdict', {},
      h('small', {}, dot(TONES[verdict] ?? 'off'), verdict), h('p.cause', {}, cause), details.map((text) => quiet(text))),
    advice.length > 0 && section('What to do', h('ul.card', {}, advice.map(step))),
    moments('Changes just before', changes),
    logs.map(({ pod, container, instance, lines }) =>
      section(`Last lines of ${container} in ${pod}: ${instance}`, h('pre.card', {}, lines.join('\n')))),
    moments('Timeline', timeline),
    unread.length > 0 && section('Not readable', unread.map((text) => quiet(text))),
  ];
}
