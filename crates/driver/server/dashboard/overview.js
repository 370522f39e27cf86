// The first page: one sentence about the cluster, then its trouble, its machines and its Services.

import { callMap } from './calls.js';
import { age, count, dot, h, quiet, section } from './dom.js';
import { health, podDots } from './health.js';
import { JUDGED, href, kinds } from './kinds.js';
import { limited } from './list.js';
import { pending } from './live.js';

const TROUBLE_MAX = 6;
const MACHINES_MAX = 24;
const VOLUMES_MAX = 8;
/** Every cluster has these Services. */
const BUILT_IN = ['default/kubernetes', 'kube-system/kube-dns'];

const withTone = (collection, tone) => collection.rows.filter((row) => health(collection, row).tone === tone);

export function overviewPage(scope, namespace) {
  const [pods, nodes, services] = ['pods', 'nodes', 'services'].map((id) => scope.watch(id, namespace));
  const status = scope.poll('/coracle/v1/status', namespace ? { namespace } : {});
  const calls = callMap(scope, namespace, services, pods);
  return scope.show(h('div'), () => {
    const members = status.value?.members;
    const unhealthy = [...withTone(pods, 'bad'), ...withTone(pods, 'wait')];
    const problems = status.value?.problems ?? [];
    const replicated = status.value?.volumes ?? [];
    const backups = status.value?.backups;
    const risks = status.value?.claimRisks ?? [];
    const atRisk = status.value?.workloadRisks ?? [];
    const failing = status.value?.failing ?? [];
    const hosts = [status.value?.address.address, status.value?.address.name].filter(Boolean);
    const totals = [
      pods.isLoaded && `${count(withTone(pods, 'good').length, 'pod')} ready${namespace && ` in ${namespace}`}.`,
      members?.summary,
      hosts.length > 0 && `Its address is ${hosts.join(' or ')}.`,
      backups?.lastComplete && `The last complete backup is ${age(backups.lastComplete)} old.`,
    ];
    return [
      h('div.hero', {}, h('h1', {}, headline(status, pods, unhealthy)), quiet(totals.filter(Boolean).join(' ')), pending(pods)),
      problems.length > 0 && section('Needs attention', h('ul.card.problems', {}, problems.map(problem))),
      unhealthy.length > 0 && section('Pods that are not healthy', trouble(pods, unhealthy, status.value?.pods?.unhealthy ?? [])),
      failing.length > 0 && section('Failing objects', failures(failing)),
      (members || nodes.rows.length > 0) && section('Members and nodes', machines(members?.items ?? [], nodes, pods)),
      atRisk.length > 0 && section('Workloads at risk', workloadRisks(atRisk)),
      replicated.length + risks.length > 0 && section('Volumes', h('div', {}, risks.map((risk) => h('p', {}, quiet(risk))), replicated.length > 0 && copies(replicated))),
      section('Services and their callers', calls(({ namespace, name }) => !BUILT_IN.includes(`${namespace}/${name}`))),
    ];
  });
}

/** The verdict is the server's. Only a cluster that needs no attention is described from its pods. */
function headline(status, pods, unhealthy) {
  if (status.error) return 'The status cannot be read.';
  if (status.value?.problems?.length) return 'The cluster needs attention.';
  if (!status.isLoaded || !pods.isLoaded || pods.error) return 'Overview';
  if (unhealthy.length) return `${count(unhealthy.length, 'pod')} ${unhealthy.length === 1 ? 'is' : 'are'} not ready.`;
  return pods.rows.length ? 'All pods are ready.' : 'No pod runs here.';
}

function problem({ section, message }, index) {
  return h('li.moment', { 'data-key': `${section}/${index}`, 'data-section': section }, dot('bad'), h('div', {}, message));
}

function trouble(pods, rows, causes) {
  const line = (row) => {
    const { metadata } = row.object;
    const { tone, text, cause } = health(pods, row);
    const known = causes.find(({ subject, namespace }) => subject === `pod/${metadata.name}` && namespace === metadata.namespace);
    return h('li.moment', { 'data-key': metadata.uid },
      dot(tone),
      h('div', {}, h('a.item', { href: href('pods', metadata, 'why') }, metadata.name), quiet(known?.cause ?? cause ?? text)));
  };
  return limited(rows, (shown) => h('ul.card', {}, shown.map(line)), TROUBLE_MAX);
}

function failures(objects) {
  const line = ({ subject, namespace, cause }) => {
    const [kind, name] = subject.split('/');
    const id = [...JUDGED, 'ingresses.networking.k8s.io'].find((id) => kinds.get(id)?.name.toLowerCase() === kind);
    return h('li.moment', { 'data-key': `${namespace}/${subject}` },
      dot('bad'), h('div', {}, h('a.item', { href: href(id, { namespace, name }, 'why') }, subject), quiet(cause)));
  };
  return limited(objects, (shown) => h('ul.card', {}, shown.map(line)), TROUBLE_MAX);
}

function workloadRisks(risks) {
  const line = ({ node, namespace, subjects, cause }) => h('li.moment', { 'data-key': `${node}/${namespace}/${subjects[0]}` },
    dot('wait'), h('div', {}, h('span.item', {}, `Without ${node}: ${subjects.join(', ')} in ${namespace}`), quiet(cause)));
  return limited(risks, (shown) => h('ul.card', {}, shown.map(line)), TROUBLE_MAX);
}

function copies(volumes) {
  const votes = ({ state }) => state === 'Leader' || state === 'Follower';
  const line = (volume) => {
    const describe = ({ node, state, lag }) => {
      const role = votes({ state }) ? (node === volume.writer ? 'writer' : 'follower') : state.toLowerCase();
      return `${node} (${role}${lag == null ? '' : `, lag ${lag}`})`;
    };
    const outage = volume.outage ? `; cannot commit: ${volume.outage}` : '';
    return h('li.moment', { 'data-key': volume.name },
      dot(!volume.outage && volume.copies.every((copy) => votes(copy) || copy.state === 'Standby') ? 'good' : 'wait'),
      h('div', {}, h('span.item', {}, volume.claim || volume.name), quiet(volume.copies.map(describe).join(', ') + outage)));
  };
  return limited(volumes, (shown) => h('ul.card', {}, shown.map(line)), VOLUMES_MAX);
}

/** A member and its node have one name, so they share a card. */
function machines(members, nodes, pods) {
  const podsByNode = Map.groupBy(pods.rows, ({ object }) => object.spec.nodeName);
  const nodesByName = new Map(nodes.rows.map((row) => [row.object.metadata.name, row]));
  const card = (name) => {
    const member = members.find((found) => found.name === name);
    const node = nodesByName.get(name);
    const own = podsByNode.get(name) ?? [];
    const { tone, text } = member?.role === 'Unreachable'
      ? { tone: 'bad', text: member.unreachableSince ? `Silent for ${age(member.unreachableSince)}` : 'Silent' }
      : node ? health(nodes, node) : { tone: 'good' };
    return h('div.card.machine', { 'data-key': name },
      h('div.head', {},
        h('a.item', { href: node && href('nodes', { name }) }, dot(tone), name),
        member && h('span.chip', {}, member.role)),
      h('small', {}, [text, count(own.length, 'pod'), member?.address].filter(Boolean).join(' · ')),
      podDots(pods, own));
  };
  const names = [...new Set([...members.map(({ name }) => name), ...nodesByName.keys()])];
  return limited(names, (shown) => h('div.machines', {}, shown.map(card)), MACHINES_MAX);
}
