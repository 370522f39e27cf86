// The calls in the cluster: for each Service its callers, as the members counted them, and the workloads that answer.

import { count, dot, h, quiet } from './dom.js';
import { health } from './health.js';
import { WORKLOADS, href } from './kinds.js';
import { limited } from './list.js';
import { pending } from './live.js';

const INGRESSES = 'ingresses.networking.k8s.io';
const SERVICES_MAX = 40;
const ENDS_MAX = 6;

const end = (link, name, note, tone) =>
  h('a.end', { href: link }, h('span', {}, tone && dot(tone), name), h('small', {}, note));

const selects = ({ metadata, spec: { selector = {} } }, namespace, labels = {}) =>
  metadata.namespace === namespace &&
  Object.keys(selector).length > 0 &&
  Object.entries(selector).every(([name, value]) => labels[name] === value);

function leadsTo({ metadata, spec }, { namespace, name }) {
  const paths = (spec.rules ?? []).flatMap((rule) => rule.http?.paths ?? []);
  const backends = [spec.defaultBackend, ...paths.map((path) => path.backend)];
  return metadata.namespace === namespace && backends.some((backend) => backend?.service?.name === name);
}

/** Starts the watches that the map needs besides `services` and `pods`. Gives the function that draws it. */
export function callMap(scope, namespace, services, pods) {
  const workloads = WORKLOADS.map((id) => scope.watch(id, namespace));
  const ingresses = scope.watch(INGRESSES, namespace);
  const calls = scope.poll('/coracle/v1/dashboard/calls');

  const callers = ({ metadata }) => [
    ...ingresses.rows
      .filter(({ object }) => leadsTo(object, metadata))
      .map(({ object }) => end(href(INGRESSES, object.metadata), object.spec.rules?.[0]?.host ?? object.metadata.name, 'Ingress')),
    ...(calls.value?.items ?? [])
      .filter((call) => call.namespace === metadata.namespace && call.service === metadata.name)
      .map(({ from, connections }) =>
        end(from && href(from.resource, from), from?.name ?? 'Outside clients', count(connections, 'connection'))),
  ];

  const backends = (service) => {
    const selected = (collection, templateOf) => collection.rows
      .filter(({ object }) => selects(service, object.metadata.namespace, templateOf(object).metadata?.labels))
      .map((row) => {
        const { tone, text } = health(collection, row);
        return end(href(collection.id, row.object.metadata), row.object.metadata.name, text, tone);
      });
    const owners = workloads.flatMap((collection) => selected(collection, (object) => object.spec.template));
    return owners.length ? owners : selected(pods, (pod) => pod);
  };

  const side = (ends, none) => h('div.side', {}, ends.length ? limited(ends, (shown) => shown, ENDS_MAX) : quiet(none));
  const arrow = (ends) => h(ends.length ? 'span.arrow' : 'span.arrow.unused');
  const line = (row) => {
    const service = row.object;
    const { metadata, spec } = service;
    const [from, to] = [callers(service), backends(service)];
    const state = health(services, row);
    const ports = (spec.ports ?? []).map(({ port, nodePort }) => (nodePort ? `${port}, node port ${nodePort}` : port));
    return h('li.flow', { 'data-key': metadata.uid },
      side(from, calls.isLoaded && 'No calls yet'),
      arrow(from),
      h('a.end.service.item', { href: href('services', metadata) },
        h('span', {}, state && dot(state.tone), metadata.name), h('small', {}, [metadata.namespace, ...ports].join(' · '))),
      arrow(to),
      side(to, spec.externalName ?? (spec.selector ? 'No pod matches' : 'No selector')));
  };

  return (isShown = () => true) => {
    const rows = services.rows.filter(({ object }) => isShown(object.metadata));
    if (!rows.length) return pending(services) ?? quiet('You have no Services yet.');
    return [
      limited(rows, (shown) => h('ul.card', {}, shown.map(line)), SERVICES_MAX),
      calls.value?.complete === false && quiet('A member is not responding, so its calls are missing.'),
    ];
  };
}
