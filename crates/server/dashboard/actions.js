// The changes that the page can make. Each asks first; the API server decides whether the user may.

import { request } from './api.js';
import { dialog, h, quiet } from './dom.js';
import { WORKLOADS } from './kinds.js';

export const actions = (subject) => [
  subject.kind.scales && h('button', { 'aria-keyshortcuts': 's', onclick: () => scale(subject) }, 'Scale'),
  WORKLOADS.includes(subject.kind.id) && h('button', { 'aria-keyshortcuts': 'r', onclick: () => restart(subject) }, 'Restart'),
  subject.kind.id === 'pods' && h('button', { onclick: () => remove(subject) }, 'Delete'),
];

const patch = (path, spec) => request(path, { method: 'PATCH', query: { fieldManager: 'coracle-dashboard' }, body: { spec } });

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
    if (object.spec.paused) throw new Error('The rollout is paused. Run kubectl rollout resume first.');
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
