// The log of a container. It follows the output, and the container's restarts.

import { pieces, request } from './api.js';
import { h, select } from './dom.js';
import { pause } from './live.js';

const TAIL_LINES = 1000;
/** The page keeps this much of a log. */
const CHARACTERS_MAX = 500_000;
const PIECES_MAX = 5000;
const RETRY_MS = 2000;
/** Sequences for a terminal, colors mostly. */
const ESCAPES = /\x1b\[[0-?]*[ -/]*[@-~]/g;
const INSTANCES = [['follow=true', 'Current'], ['previous=true', 'Previous'], ['instance=first', 'First failure']];

export const containersOf = ({ spec }) => [spec.containers, spec.initContainers ?? [], spec.ephemeralContainers ?? []].flat();

export const statusOf = ({ status }, name) =>
  [status.containerStatuses, status.initContainerStatuses, status.ephemeralContainerStatuses]
    .flat()
    .find((found) => found?.name === name);

export const containerSelect = (pod, onchange) =>
  select('Container', containersOf(pod).map(({ name }) => [name, name]), onchange);

/** Runs `change`, and keeps the element scrolled to its end unless the user has scrolled up. */
export function followEnd(element, change) {
  const isAtEnd = element.scrollHeight - element.scrollTop - element.clientHeight < 30;
  change();
  if (isAtEnd) element.scrollTop = element.scrollHeight;
}

export function logsTab(scope, subject) {
  const container = containerSelect(subject.object, scope.changed);
  const instance = select('Instance', INSTANCES, scope.changed);
  const times = h('input', { type: 'checkbox', onchange: scope.changed });
  const state = h('span.quiet', { role: 'status' });
  const output = h('pre.card.log', { tabindex: 0, 'aria-label': 'Log' });
  let reading, shown;

  async function read(query, signal) {
    const response = await request(`${subject.path}/log`, { query, signal, accept: '*/*' });
    output.replaceChildren();
    state.textContent = 'Following';
    let size = 0;
    for await (const piece of pieces(response)) {
      signal.throwIfAborted();
      followEnd(output, () => {
        size += output.appendChild(new Text(piece.replace(ESCAPES, '').slice(-CHARACTERS_MAX))).length;
        while (size > CHARACTERS_MAX || output.childNodes.length > PIECES_MAX) size -= output.removeChild(output.firstChild).length;
      });
    }
    state.textContent = size ? 'End of the log' : 'The log is empty';
  }

  async function follow(query, signal) {
    for (; !signal.aborted; await pause(RETRY_MS)) {
      try {
        return await read(query, signal);
      } catch (error) {
        if (signal.aborted) return;
        state.textContent = error.message;
        if (error.code < 500) return output.replaceChildren();
      }
    }
  }

  scope.onClose(() => reading.abort());
  scope.onChange(() => {
    const query = `container=${container.value}&${instance.value}&timestamps=${times.checked}&tailLines=${TAIL_LINES}`;
    const { containerID, restartCount } = statusOf(subject.object, container.value) ?? {};
    const wanted = [query, containerID, restartCount].join();
    if (wanted === shown) return;
    shown = wanted;
    reading?.abort();
    reading = new AbortController();
    follow(query, reading.signal);
  });
  return h('div', {}, h('div.tools', {}, container, instance, h('label', {}, times, 'Times'), state), output);
}
