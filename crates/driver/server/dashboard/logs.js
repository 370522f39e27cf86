// The log of a container, and the merged logs of a workload's pods. Both follow the output, and the containers' restarts.

import { pause, pieces, request } from './api.js';
import { h, quiet, select } from './dom.js';
import { apiPath } from './kinds.js';
import { pending } from './live.js';

const TAIL_LINES = 1000;
/** The page keeps this much of a log. */
const CHARACTERS_MAX = 500_000;
const PIECES_MAX = 5000;
/** The most logs that are merged, and the lines that each begins with. */
const MERGED_MAX = 20;
const MERGED_TAIL_LINES = 200;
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

/** The latest instance of each container of these pods that has a log. */
const instancesOf = (rows) => rows.flatMap(({ object: pod }) => (pod.status.containerStatuses ?? [])
  .filter(({ state, lastState }) => !state?.waiting || lastState?.terminated)
  .map(({ name, restartCount }) => ({
    key: [pod.metadata.uid, name, restartCount].join(),
    path: `${apiPath('pods', pod.metadata)}/log`,
    container: name,
    source: pod.spec.containers.length > 1 ? `${pod.metadata.name}/${name}` : pod.metadata.name,
  })));

function timedLine(line) {
  const [time] = line.split(' ', 1);
  return { time, text: line.slice(time.length + 1) };
}

export function mergedLogsTab(scope, subject, selectors) {
  if (!selectors) return quiet('It selects no pods.');
  const pods = scope.watch('pods', subject.object.metadata.namespace, selectors);
  const output = h('pre.card.log', { tabindex: 0, 'aria-label': 'Log' });
  const times = h('input', { type: 'checkbox', onchange: () => output.classList.toggle('timed', times.checked) });
  /** The instances that have been read, each with its `error` if that failed. */
  const known = new Map();
  let reading = 0;
  let size = 0;

  /** Merges a log's next lines by time, in one pass from the end. The node writes all nine digits of a fraction, so the texts sort correctly. */
  function insert({ source }, lines) {
    let earlier = output.lastChild;
    for (const { time, text } of lines.slice(-PIECES_MAX).reverse()) {
      const line = h('div', { 'data-time': time }, h('time.quiet', {}, `${time} `), h('span.key', {}, `${source} `), text.replace(ESCAPES, ''));
      while (earlier && earlier.dataset.time > time) earlier = earlier.previousSibling;
      if (earlier) earlier.after(line);
      else output.prepend(line);
      size += line.textContent.length;
    }
    for (let count = output.childNodes.length; size > CHARACTERS_MAX || count > PIECES_MAX; count--) {
      size -= output.removeChild(output.firstChild).textContent.length;
    }
  }

  /** Skips the lines up to `instance.time`, which an earlier attempt has shown. */
  async function read(instance) {
    const query = { container: instance.container, follow: true, timestamps: true, tailLines: MERGED_TAIL_LINES };
    const response = await request(instance.path, { query, signal: scope.signal, accept: '*/*' });
    const shownUntil = instance.time ?? '';
    const show = (texts) => {
      const lines = texts.map(timedLine).filter(({ time }) => time > shownUntil);
      if (!lines.length) return;
      instance.time = lines.at(-1).time;
      followEnd(output, () => insert(instance, lines));
    };
    instance.error = null;
    let rest = '';
    for await (const piece of pieces(response)) {
      const lines = (rest + piece).split('\n');
      rest = lines.pop().slice(0, CHARACTERS_MAX / 2);
      show(lines);
    }
    if (rest) show([rest]);
  }

  async function follow(instance) {
    reading += 1;
    for (; !scope.signal.aborted && known.has(instance.key); await pause(RETRY_MS)) {
      const error = await read(instance).catch((error) => error);
      instance.error = error;
      scope.changed();
      if (!error || error.code < 500) break;
    }
    reading -= 1;
  }

  const state = () => {
    const current = new Map(instancesOf(pods.rows).map((instance) => [instance.key, instance]));
    for (const key of known.keys()) if (!current.has(key)) known.delete(key);
    for (const [key, instance] of current) {
      if (known.has(key) || reading >= MERGED_MAX) continue;
      known.set(key, instance);
      follow(instance);
    }
    const failed = [...known.values()].find(({ error }) => error);
    const shown = known.size < current.size ? `${known.size} of ${current.size}` : known.size;
    return pending(pods) ?? (failed ? `${failed.source}: ${failed.error.message}` : `Following ${shown} ${current.size === 1 ? 'log' : 'logs'}`);
  };
  return h('div', {}, h('div.tools', {}, h('label', {}, times, 'Times'), scope.show(h('div.quiet', { role: 'status' }), state)), output);
}
