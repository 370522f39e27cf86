// The health of an object as a tone and a few words. The tone is the verdict of `coracle why`. The rules here supply the words,
// and the tone until the verdict has arrived.

import { dot, h } from './dom.js';
import { href } from './kinds.js';

const SCALE_TO_ZERO = 'coracle.dev/scale-to-zero';
/** The place of the column Status in a table of pods. */
const POD_STATUS = 2;
const DOTS_MAX = 120;
export const TONES = { Healthy: 'good', Waiting: 'wait', Failing: 'bad', Unknown: 'bad' };

const condition = (object, type) => object.status?.conditions?.find((found) => found.type === type)?.status;
const state = (tone, text) => ({ tone, text });

/** The members that do not answer. Their nodes and pods stay ready in the API for the node's grace period. */
let away = new Set();

export function setMembers(members) {
  away = new Set(members?.items.filter(({ role }) => role === 'Unreachable').map(({ name }) => name));
}

function pod(object, cells) {
  const text = cells[POD_STATUS];
  if (object.metadata.deletionTimestamp || object.status.phase === 'Succeeded') return state('off', text);
  if (away.has(object.spec.nodeName) && object.status.phase !== 'Failed') return state('bad', 'Node lost');
  if (condition(object, 'Ready') === 'True') return state('good', text);
  if (condition(object, 'PodScheduled') === 'False' && text === 'Pending') return state('bad', 'Unschedulable');
  if (text === 'Running') return state('wait', 'Not ready');
  return state(/^(Pending|SchedulingGated|ContainerCreating|PodInitializing|(Init:)?Compiling|Init:\d)/.test(text) ? 'wait' : 'bad', text);
}

function workload(object) {
  const { metadata, spec, status = {} } = object;
  const wanted = spec.replicas ?? status.desiredNumberScheduled ?? 0;
  const ready = status.readyReplicas ?? status.numberReady ?? 0;
  if (wanted === 0) return state('off', metadata.annotations?.[SCALE_TO_ZERO] ? 'Stopped until called' : 'No replicas');
  const text = `${ready} of ${wanted} ready`;
  if (condition(object, 'Progressing') === 'False') return state('bad', `${text}, stalled`);
  if (status.updatedReplicas < status.replicas) return state('wait', `${text}, updating`);
  return state(ready >= wanted ? 'good' : 'wait', text);
}

function node(object) {
  if (away.has(object.metadata.name)) return state('bad', 'Silent');
  if (condition(object, 'Ready') !== 'True') return state('bad', 'Not ready');
  return object.spec.unschedulable ? state('wait', 'Cordoned') : state('good', 'Ready');
}

function job(object) {
  if (condition(object, 'Failed') === 'True') return state('bad', 'Failed');
  if (condition(object, 'Complete') === 'True') return state('off', 'Complete');
  return object.spec.suspend ? state('off', 'Suspended') : state('good', 'Running');
}

const RULES = new Map(Object.entries({
  pods: pod,
  nodes: node,
  'deployments.apps': workload,
  'statefulsets.apps': workload,
  'daemonsets.apps': workload,
  'replicasets.apps': workload,
  'jobs.batch': job,
}));

/** `{ tone, text, cause }` for a row of a collection; undefined for an object without health. */
export function health(collection, { object, cells }) {
  const seen = RULES.get(collection.id)?.(object, cells);
  const { verdict, cause } = collection.verdictOf(object) ?? {};
  const tone = TONES[verdict];
  // A user has stopped an object that is off, so it is not waiting for anything.
  if (!tone || tone === seen?.tone || (tone === 'wait' && seen?.tone === 'off')) return seen && { ...seen, cause };
  const text = !seen ? verdict : tone === 'bad' ? `${seen.text}, failing` : seen.text;
  return { tone, text, cause };
}

/** A mark for some of a collection's pods. The marks are no tab stops: the keyboard reaches pods through their lists. */
export function podDots(pods, rows) {
  const mark = (row) => {
    const { metadata } = row.object;
    const { tone, text } = health(pods, row);
    return h('a', { href: href('pods', metadata), title: `${metadata.name}: ${text}`, tabindex: -1 }, dot(tone));
  };
  return h('div.dots', {}, rows.slice(0, DOTS_MAX).map(mark), rows.length > DOTS_MAX && `+${rows.length - DOTS_MAX}`);
}
