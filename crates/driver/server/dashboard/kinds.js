// The kinds that the cluster serves, and the addresses of their objects in the API and in this page.

import { json } from './api.js';
import { h } from './dom.js';

const DISCOVERY = 'application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList';

/** By id, which is the plural with its group: `pods`, `deployments.apps`. */
export const kinds = new Map();

/** The kinds that keep pods running from a template, and restart as kubectl restarts them. */
export const WORKLOADS = ['deployments.apps', 'statefulsets.apps', 'daemonsets.apps'];

/** The kinds that get their badges from the verdicts of `coracle why`. */
export const JUDGED = [...WORKLOADS, 'pods', 'replicasets.apps', 'replicationcontrollers', 'jobs.batch', 'cronjobs.batch', 'services', 'nodes'];

export async function discover() {
  const lists = await Promise.all(['/api', '/apis'].map((path) => json(path, { accept: DISCOVERY })));
  for (const { metadata: { name: group = '' } = {}, versions = [] } of lists.flatMap((list) => list.items)) {
    // The preferred version comes first, so it is set last.
    for (const { version, resources = [] } of versions.toReversed()) {
      for (const { resource, responseKind, scope, verbs, subresources = [], shortNames = [] } of resources) {
        if (!verbs?.includes('watch') || !responseKind) continue;
        const id = group ? `${resource}.${group}` : resource;
        kinds.set(id, {
          id, group, resource, shortNames,
          name: responseKind.kind,
          plural: plural(responseKind.kind, resource),
          root: group ? `/apis/${group}/${version}` : `/api/${version}`,
          isNamespaced: scope === 'Namespaced',
          scales: subresources.some(({ subresource }) => subresource === 'scale'),
        });
      }
    }
  }
}

/** The resource's name with the capitals of its kind: NetworkPolicies. */
const plural = (kind, resource) =>
  [...resource].map((letter, at) => (kind[at]?.toLowerCase() === letter ? kind[at] : letter)).join('');

const segments = (...parts) => parts.filter(Boolean).map((part) => `/${encodeURIComponent(part)}`).join('');

/** The API path of a collection or an object. */
export function apiPath(id, { namespace, name }) {
  const { root, resource, isNamespaced } = kinds.get(id);
  return root + (isNamespaced && namespace ? segments('namespaces', namespace) : '') + segments(resource, name);
}

/** The page of an object. Every such link begins with `#/`, whatever the object contains. */
export const href = (id, { namespace, name }, tab) => `#${segments(id, namespace || '-', name, tab)}`;

/** A link for an owner reference, or for the object of an Event. */
export function reference({ apiVersion = '', kind = '', name }, namespace) {
  const group = apiVersion.includes('/') ? apiVersion.split('/')[0] : '';
  const found = [...kinds.values()].find((known) => known.name === kind && known.group === group);
  return h('a', { href: found && href(found.id, { namespace, name }) }, `${kind.toLowerCase()}/${name}`);
}
