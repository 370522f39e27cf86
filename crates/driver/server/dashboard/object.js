// The page of one object: its head, its tabs, the summary and the YAML.

import { actions } from './actions.js';
import { request } from './api.js';
import { callMap } from './calls.js';
import { age, dot, h, problem, quiet, section, update } from './dom.js';
import { eventList } from './events.js';
import { TONES, health } from './health.js';
import { plots } from './history.js';
import { WORKLOADS, apiPath, href, reference } from './kinds.js';
import { cellText, columnsOf, isBlank, table } from './list.js';
import { pending } from './live.js';
import { containersOf, logsTab, mergedLogsTab, statusOf } from './logs.js';
import { revisionsTab } from './revisions.js';
import { terminalTab } from './terminal.js';
import { metricsPath, usage, usageColumns } from './usage.js';
import { EXPLAINED, verdictCard, whyTab } from './why.js';

/** The kinds that select pods by their labels. */
const SELECTING = [...WORKLOADS, 'replicasets.apps', 'replicationcontrollers', 'jobs.batch', 'services'];
const withPods = (draw) => (scope, subject) => draw(scope, subject, podSelectors(subject));
const TABS = [
  { title: 'Summary', key: 'd', draw: summaryTab },
  { title: 'Why', key: 'w', draw: whyTab, only: EXPLAINED },
  { title: 'Logs', key: 'l', draw: logsTab, only: ['pods'] },
  { title: 'Logs', key: 'l', draw: withPods(mergedLogsTab), only: SELECTING },
  { title: 'Revisions', key: 'v', draw: withPods(revisionsTab), only: WORKLOADS },
  { title: 'Terminal', key: 't', draw: terminalTab, only: ['pods'] },
  { title: 'Events', key: 'e', draw: eventsTab },
  { title: 'YAML', key: 'y', draw: yamlTab },
];
/** A longer document stays plain text: two elements for each line would make it slow. */
const COLORED_LINES_MAX = 3000;

export function objectPage(scope, kind, place, tabName) {
  const fieldSelector = `metadata.name=${place.name.replace(/[\\,=]/g, '\\$&')}`;
  const collection = scope.watch(kind.id, place.namespace, { fieldSelector });
  const tabs = TABS.filter(({ only }) => only?.includes(kind.id) ?? true);
  const current = tabs.find(({ title }) => title.toLowerCase() === tabName) ?? tabs[0];
  // The tabs read `object` and `cells` here. Both keep their last state after a deletion.
  const subject = { kind, collection, path: apiPath(kind.id, place) };
  const body = h('div');
  scope.onChange(() => {
    const isDrawn = Boolean(subject.object);
    Object.assign(subject, collection.rows[0]);
    if (!subject.object) update(body, pending(collection) ?? quiet(`There is no such ${kind.name}.`));
    else if (!isDrawn) body.replaceChildren(current.draw(scope, subject));
  });
  if (kind.id === 'services') subject.cluster = scope.poll('/coracle/v1/address', {});
  const head = () => {
    const [row] = collection.rows;
    const state = row ? health(collection, row) : subject.object && { tone: 'off', text: 'Deleted' };
    return [
      h('div', {},
        quiet(h('a', { href: `#/${kind.id}`, 'aria-keyshortcuts': 'Escape' }, kind.plural), place.namespace && ` / ${place.namespace}`),
        h('div.head', {}, h('h1', {}, place.name), state && h('span.chip', { title: state.cause }, dot(state.tone), state.text))),
      row && h('div.tools', {}, actions(subject)),
    ];
  };
  const link = (tab) => h('a', {
    href: href(kind.id, place, tab.title.toLowerCase()),
    'aria-current': tab === current && 'page',
    'aria-keyshortcuts': tab.key,
  }, tab.title);
  return [scope.show(h('div.title'), head), h('nav.tabs', { 'aria-label': kind.name }, tabs.map(link)), body];
}

/** The query for an object's pods; null when it selects none. */
function podSelectors({ kind, object: { metadata, spec } }) {
  if (kind.id === 'nodes') return { fieldSelector: `spec.nodeName=${metadata.name}` };
  if (!SELECTING.includes(kind.id) || !spec.selector) return null;
  const { matchLabels = {}, matchExpressions = [] } = kind.group ? spec.selector : { matchLabels: spec.selector };
  const expression = ({ key, operator, values }) =>
    ({ Exists: key, DoesNotExist: `!${key}` })[operator] ?? `${key} ${operator.toLowerCase()} (${values})`;
  return { labelSelector: [...pairs(matchLabels), ...matchExpressions.map(expression)].join() };
}

const pairs = (labels = {}) => Object.entries(labels).map((pair) => pair.join('='));

function summaryTab(scope, subject) {
  const { namespace } = subject.object.metadata;
  const selectors = podSelectors(subject);
  const pods = selectors && scope.watch('pods', namespace, selectors);
  const calls = subject.kind.id === 'services' && callMap(scope, namespace, subject.collection, pods ?? { rows: [] });
  const metrics = ['pods', 'nodes'].includes(subject.kind.id) && scope.poll(metricsPath(subject.path), {});
  const extra = pods && usageColumns(scope, namespace, selectors.labelSelector);
  const history = namespace && (pods || subject.kind.id === 'pods') && plots(scope, subject, pods ?? subject.collection);
  return scope.show(h('div'), () => [
    failure(subject),
    facts(subject, metrics.value),
    history && history(),
    calls && section('Calls', calls()),
    pods && section('Pods', table(pods, { showsNamespace: !namespace, extra })),
    subject.kind.id === 'pods' && section('Containers', containers(subject.object)),
    conditions(subject.object.status?.conditions),
  ]);
}

/** The cause of a failure, with a link to its diagnosis. */
function failure({ kind, collection, object }) {
  const found = collection.verdictOf(object);
  if (TONES[found?.verdict] !== 'bad') return null;
  return verdictCard(found, quiet(h('a', { href: href(kind.id, object.metadata, 'why') }, 'What to do')));
}

function facts({ collection, cells, object: { metadata } }, metrics) {
  const fact = (name, value, selector = 'div') => h(selector, {}, h('dt', {}, name), h('dd', {}, value));
  const value = (name, cell) => (name === 'Node' ? h('a', { href: href('nodes', { name: cell }) }, cell) : cellText(cell));
  return h('dl.card.facts', {},
    columnsOf(collection).filter(({ at }) => !isBlank(cells[at])).map(({ name, at }) => fact(name, value(name, cells[at]))),
    metrics && Object.entries(usage(metrics)).map((pair) => fact(...pair)),
    fact('Age', age(metadata.creationTimestamp)),
    metadata.ownerReferences?.map((owner) => fact('Owner', reference(owner, metadata.namespace))),
    metadata.labels && fact('Labels', pairs(metadata.labels).map((label) => h('span.chip', {}, label)), 'div.labels'));
}

const entry = (name, state, text) =>
  h('li', {}, h('div.head', {}, h('strong', {}, name), h('span.chip', {}, state)), text && quiet(text));

function containers(pod) {
  return h('ul.card', {}, containersOf(pod).map(({ name, image }) => {
    const { running, waiting, terminated } = statusOf(pod, name)?.state ?? {};
    return entry(name, running ? 'Running' : ((waiting ?? terminated)?.reason ?? 'Waiting'), image);
  }));
}

/** A custom resource may have anything in this field. */
function conditions(list) {
  if (!Array.isArray(list) || !list.length) return null;
  const line = (condition) => entry(condition?.type, condition?.status, condition?.message ?? condition?.reason);
  return section('Conditions', h('ul.card', {}, list.map(line)));
}

function eventsTab(scope, { kind, object: { metadata } }) {
  // The Events of a node carry its name in place of its uid.
  const fieldSelector = kind.id === 'nodes'
    ? `involvedObject.kind=Node,involvedObject.name=${metadata.name}`
    : `involvedObject.uid=${metadata.uid}`;
  const events = scope.watch('events', metadata.namespace, { fieldSelector });
  return scope.show(h('div'), () => eventList(events, { namesObject: false }));
}

function yamlTab(scope, subject) {
  const element = h('div');
  let shown;
  const load = async () => {
    const version = subject.object.metadata.resourceVersion;
    if (version === shown) return;
    shown = version;
    const content = await request(subject.path, { accept: 'application/yaml', signal: scope.signal })
      .then((response) => response.text())
      .then(yaml, problem);
    if (version === shown) update(element, content);
  };
  const follow = () => scope.onChange(load);
  if (subject.kind.id === 'secrets') update(element, h('button', { onclick: follow }, 'Show the Secret with its values'));
  else follow();
  return element;
}

/** Leaves out `metadata.managedFields`, as kubectl does. */
function yaml(whole) {
  const text = whole.replace(/^(metadata:\n(?: .*\n|\n)*?) {2}managedFields:\n(?: {2}[- ].*\n)*/m, '$1');
  const lines = text.split(/(?<=\n)/);
  const colored = (line) => {
    const [key = ''] = line.match(/^ *(?:- )?[\w./-]+:(?=\s)/) ?? [];
    return [h('span.key', {}, key), line.slice(key.length)];
  };
  return h('pre.card.yaml', { tabindex: 0 }, lines.length > COLORED_LINES_MAX ? text : lines.map(colored));
}
