// The revisions of a workload, and the way back to one, as in `kubectl rollout history` and `kubectl rollout undo`.

import { FIELD_MANAGER, checkNotPaused } from './actions.js';
import { request } from './api.js';
import { age, dialog, h, quiet } from './dom.js';
import { pending } from './live.js';

const REVISION = 'deployment.kubernetes.io/revision';
const CHANGE_CAUSE = 'kubernetes.io/change-cause';

/** A Deployment's revisions are ReplicaSets, and those of the other workloads are ControllerRevisions. */
function revisionOf({ metadata, spec, revision, data }) {
  const template = structuredClone((data?.spec ?? spec)?.template ?? {});
  delete template.$patch;
  delete template.metadata?.labels?.['pod-template-hash'];
  return { metadata, template, number: revision ?? Number(metadata.annotations?.[REVISION]), cause: metadata.annotations?.[CHANGE_CAUSE] };
}

const imagesOf = ({ template }) => (template.spec?.containers ?? []).map(({ image }) => image).join(', ');

function rollBack({ object, path }, revision) {
  const effect = quiet(`New pods with ${imagesOf(revision)} replace the current ones. ConfigMaps, Secrets and data stay as they are.`);
  dialog(`Roll ${object.metadata.name} back to revision ${revision.number}`, effect, 'Roll back', async () => {
    checkNotPaused(object);
    // The uid spares a new workload of the same name. The directive replaces the template instead of merging it.
    const metadata = { uid: object.metadata.uid, annotations: { [CHANGE_CAUSE]: revision.cause ?? null } };
    const body = { metadata, spec: { template: { ...revision.template, $patch: 'replace' } } };
    await request(path, { method: 'PATCH', query: FIELD_MANAGER, type: 'application/strategic-merge-patch+json', body });
  });
}

export function revisionsTab(scope, subject, selectors) {
  const { namespace, uid } = subject.object.metadata;
  const stored = scope.watch(subject.kind.id === 'deployments.apps' ? 'replicasets.apps' : 'controllerrevisions.apps', namespace, selectors);
  const line = (revision, at) => h('li.moment', { 'data-key': revision.metadata.uid },
    h('div', {},
      h('div.head', {}, h('strong', {}, `Revision ${revision.number}`), h('span.quiet', {}, `created ${age(revision.metadata.creationTimestamp)} ago`)),
      quiet([imagesOf(revision), revision.cause].filter(Boolean).join(' · '))),
    at === 0 ? h('span.chip', {}, 'Current') : h('button', { onclick: () => rollBack(subject, revision) }, 'Roll back'));
  return scope.show(h('div'), () => {
    const revisions = stored.rows
      .filter(({ object }) => object.metadata.ownerReferences?.some((owner) => owner.uid === uid))
      .map(({ object }) => revisionOf(object))
      .sort((a, b) => b.number - a.number);
    return revisions.length ? h('ul.card', {}, revisions.map(line)) : (pending(stored) ?? quiet('There are no revisions.'));
  });
}
