// The changes that the page can make. Each asks first; the API server decides whether the user may.

import { request } from './api.js';
import { dialog, h, quiet } from './dom.js';
import { WORKLOADS } from './kinds.js';

export const FIELD_MANAGER = { fieldManager: 'coracle-dashboard' };

export const actions = (subject) => [
  subject.kind.id === 'services' && openLinks(subject.object, subject.cluster.value?.address ?? location.hostname),
  subject.kind.scales && h('button', { 'aria-keyshortcuts': 's', onclick: () => scale(subject) }, 'Scale'),
  WORKLOADS.includes(subject.kind.id) && h('button', { 'aria-keyshortcuts': 'r', onclick: () => restart(subject) }, 'Restart'),
  subject.kind.id === 'pods' && h('button', { onclick: () => remove(subject) }, 'Delete'),
];

const patch = (path, spec) => request(path, { method: 'PATCH', query: FIELD_MANAGER, body: { spec } });

export function checkNotPaused({ spec }) {
  if (spec.paused) throw new Error('The rollout is paused. Run kubectl rollout resume first.');
}

/**
 * A link for each TCP port that a Service has on `host`. The port is another origin, so its pages cannot read the session.
 * The API's proxy would reach the other Services, but from the dashboard's origin, so those get a command instead.
 */
function openLinks({ metadata: { name, namespace }, spec }, host) {
  const ports = (spec.ports ?? []).filter(({ protocol }) => protocol === 'TCP');
  const opened = ({ port, nodePort }) => nodePort ?? (spec.type === 'LoadBalancer' && !spec.loadBalancerClass ? port : null);
  const link = (port) => {
    const scheme = [port.name, port.appProtocol].includes('https') || port.port === 443 ? 'https' : 'http';
    const href = `${scheme}://${host}:${Number(opened(port))}/`;
    return h('a.button', { href, target: '_blank', rel: 'noopener noreferrer' }, ports.length > 1 ? `Open port ${port.port}` : 'Open');
  };
  if (ports.some(opened) || !ports.length || !spec.selector) return ports.filter(opened).map(link);
  const advice = () => dialog(`Open ${name}`, [
    quiet('This Service is reachable only inside the cluster. This command opens it at http://127.0.0.1:8000:'),
    h('code.command', {}, `kubectl port-forward -n ${namespace} service/${name} 8000:${ports[0].port}`),
  ]);
  return h('button', { onclick: advice }, 'Open');
}

function scale({ object, path }) {
  const replicas = h('input', { type: 'number', min: 0, required: true, value: object.spec?.replicas });
  dialog(`Scale ${object.metadata.name}`, h('label', {}, 'Replicas', replicas), 'Scale',
    () => patch(`${path}/scale`, { replicas: replicas.valueAsNumber }));
  replicas.select();
}

/** The same change as `kubectl rollout restart`. */
function restart({ object, path }) {
  const effect = quiet('New pods replace the current ones, according to the update strategy.');
  dialog(`Restart ${object.metadata.name}`, effect, 'Restart', async () => {
    checkNotPaused(object);
    const annotations = { 'kubectl.kubernetes.io/restartedAt': new Date().toISOString() };
    await patch(path, { template: { metadata: { annotations } } });
  });
}

/** The uid spares a new pod of the same name. */
function remove({ object: { metadata: { name, uid, ownerReferences } }, path }) {
  const owner = ownerReferences?.find(({ controller }) => controller);
  const effect = quiet(owner ? `The ${owner.kind} ${owner.name} creates a new pod if it needs one.` : 'No controller replaces this pod.');
  dialog(`Delete ${name}`, effect, 'Delete', async () => {
    await request(path, { method: 'DELETE', body: { preconditions: { uid } } });
    location.hash = '#/pods';
  });
}
