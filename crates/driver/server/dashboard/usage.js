// The CPU and memory usage of pods and nodes, as `kubectl top` shows it.

import { apiPath } from './kinds.js';

/** The path of the metrics of an object or a list, given its own path. */
export const metricsPath = (path) => path.replace('/api/v1', '/apis/metrics.k8s.io/v1beta1');

/** The server writes nanocores and KiB. */
export function usage(metrics) {
  const sum = (name) => (metrics.containers ?? [metrics]).reduce((total, part) => total + parseInt(part.usage[name], 10), 0);
  const kibibytes = sum('memory');
  const memory = kibibytes < 1024 ? `${kibibytes}\u00a0KiB` : `${(kibibytes / 1024).toFixed(1)}\u00a0MiB`;
  return { CPU: `${Math.ceil(sum('cpu') / 1e6)}m`, Memory: memory };
}

/** Polls the usage of some pods. Gives the columns for their table, which are empty for a pod that has not been measured. */
export function usageColumns(scope, namespace, labelSelector = '') {
  const list = scope.poll(metricsPath(apiPath('pods', { namespace })), { labelSelector });
  const keyOf = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;
  let indexed, byPod;
  const of = (pod) => {
    if (indexed !== list.value || !byPod) byPod = new Map((indexed = list.value)?.items.map((item) => [keyOf(item), item]));
    const metrics = byPod.get(keyOf(pod));
    return metrics && usage(metrics);
  };
  return ['CPU', 'Memory'].map((name) => [name, ({ object }) => of(object)?.[name]]);
}
