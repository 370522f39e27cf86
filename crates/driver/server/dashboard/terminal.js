// A terminal in a container: exec or attach over a WebSocket, the keyboard, and the drawing of the screen.

import { channels, json } from './api.js';
import { h } from './dom.js';
import { containerSelect, containersOf, followEnd, statusOf } from './logs.js';
import { HISTORY_MAX, Screen } from './screen.js';

/** The channels of Kubernetes' streaming protocol that need a name here. The others carry output. */
const [STDIN, STATUS, RESIZE] = [0, 3, 4];
const CURSOR_KEYS = { ArrowUp: 'A', ArrowDown: 'B', ArrowRight: 'C', ArrowLeft: 'D', Home: 'H', End: 'F' };
const KEYS = {
  Enter: '\r', Backspace: '\x7f', Tab: '\t', Escape: '\x1b',
  Insert: '\x1b[2~', Delete: '\x1b[3~', PageUp: '\x1b[5~', PageDown: '\x1b[6~',
};
/** The keys that a phone's keyboard lacks. */
const SOFT_KEYS = [
  ['Esc', { key: 'Escape' }], ['Tab', { key: 'Tab' }], ['^C', { key: 'c', ctrlKey: true }],
  ['^D', { key: 'd', ctrlKey: true }], ['↑', { key: 'ArrowUp' }], ['↓', { key: 'ArrowDown' }],
];

/** Splits at spaces outside quotes. */
const words = (text) => [...text.matchAll(/"([^"]*)"|'([^']*)'|(\S+)/g)].map((match) => match[1] ?? match[2] ?? match[3]);

/** Nothing runs until the user asks: a link to this tab must not start a command. */
export function terminalTab(scope, subject) {
  const container = containerSelect(subject.object, suggest);
  const command = h('input', { required: true, 'aria-label': 'Command', autocapitalize: 'off', spellcheck: 'false' });
  const state = h('p.quiet', { role: 'status' });
  const place = h('div');
  let close;
  suggest();

  function suggest() {
    const isWasm = statusOf(subject.object, container.value)?.containerID?.startsWith('wasmtime:');
    command.value = isWasm ? 'ls /' : 'sh';
    state.textContent = isWasm ? 'A WebAssembly container has no shell. It runs ls, cat FILE, or its own program with other arguments.' : '';
  }

  function open(verb, { stdin = false, tty = false }, more = []) {
    close?.();
    const streams = { container: container.value, stdin, tty, stdout: true, stderr: !tty };
    const socket = channels(`${subject.path}/${verb}`, [...Object.entries(streams), ...more]);
    const send = (channel, text) => {
      if (socket.readyState === WebSocket.OPEN) socket.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
    };
    const terminal = new Terminal(place,
      (text) => stdin && send(STDIN, tty ? text : text.replaceAll('\r', '\n')),
      (Width, Height) => tty && send(RESIZE, JSON.stringify({ Width, Height })));
    const decoder = new TextDecoder();
    let ending;
    state.textContent = 'Connecting…';
    socket.onopen = () => {
      ending = 'The connection is closed.';
      state.textContent = stdin ? 'Connected. Shift+Tab leaves the terminal.' : 'Connected. This container takes no input.';
      terminal.fit();
    };
    socket.onmessage = ({ data }) => {
      const bytes = new Uint8Array(data);
      const text = decoder.decode(bytes.subarray(1), { stream: true });
      if (bytes[0] !== STATUS) terminal.write(tty ? text : text.replaceAll('\n', '\r\n'));
      else if (text) ending = JSON.parse(text.slice(text.indexOf('{'))).message ?? 'The process has exited.';
    };
    socket.onclose = async () => {
      state.textContent = ending ?? (await refusal(subject.object.metadata, verb));
    };
    close = () => {
      socket.onclose = null;
      socket.close();
      terminal.close();
    };
  }

  const onsubmit = (event) => {
    event.preventDefault();
    open('exec', { stdin: true, tty: true }, words(command.value).map((word) => ['command', word]));
  };
  const onclick = () => open('attach', containersOf(subject.object).find(({ name }) => name === container.value));
  scope.onClose(() => close?.());
  const buttons = [h('button.primary', {}, 'Run'), h('button', { type: 'button', onclick }, 'Attach')];
  return h('div', {}, h('form.tools', { onsubmit }, container, command, buttons), state, place);
}

/** Browsers hide the answer to a refused WebSocket, so this asks for the most likely reason. */
async function refusal({ namespace, name }, subresource) {
  const spec = { resourceAttributes: { namespace, name, subresource, resource: 'pods', verb: 'create' } };
  return json('/apis/authorization.k8s.io/v1/selfsubjectaccessreviews', { method: 'POST', body: { spec } }).then(
    ({ status }) => (status.allowed
      ? 'The server refused the connection. Check that the container is running.'
      : `You may not create pods/${subresource} in ${namespace}.`),
    (error) => error.message,
  );
}

class Terminal {
  #history = h('div');
  #rows = h('div');
  #ruler = h('span.ruler', { 'aria-hidden': 'true' }, 'M');
  #observer = new ResizeObserver(() => this.fit());
  #frame = null;

  constructor(place, type, resized) {
    Object.assign(this, { type, resized, screen: new Screen(80, 24, type) });
    // Text arrives through a textarea, so that input methods and the keyboards of phones work.
    const input = h('textarea', { 'aria-label': 'Terminal input', autocapitalize: 'off', autocorrect: 'off', spellcheck: 'false' });
    const flush = (event) => {
      if (event.isComposing || !input.value) return;
      type(input.value.replaceAll('\n', '\r'));
      input.value = '';
    };
    for (const name of ['input', 'compositionend']) input.addEventListener(name, flush);
    input.addEventListener('keydown', (event) => this.#press(event) && event.preventDefault());
    input.addEventListener('paste', (event) => {
      event.preventDefault();
      const text = event.clipboardData.getData('text').replace(/\r?\n/g, '\r').replaceAll('\x1b', '');
      type(this.screen.modes.has(2004) ? `\x1b[200~${text}\x1b[201~` : text);
    });
    const focus = () => getSelection().isCollapsed && input.focus({ preventScroll: true });
    this.view = h('pre', {}, this.#history, this.#rows, this.#ruler);
    const softKeys = SOFT_KEYS.map(([name, key]) => h('button', { onclick: () => this.#press(key) }, name));
    place.replaceChildren(h('div', { onclick: focus }, h('div.terminal', {}, input, this.view), h('div.tools.soft', {}, softKeys)));
    this.#observer.observe(this.view);
    input.focus();
  }

  close() {
    this.#observer.disconnect();
  }

  fit() {
    const cell = this.#ruler.getBoundingClientRect();
    if (!cell.width) return;
    const size = [this.view.clientWidth / cell.width, this.view.clientHeight / cell.height].map((cells) => Math.max(2, Math.floor(cells)));
    this.screen.resize(...size);
    this.resized(...size);
    this.write('');
  }

  write(text) {
    this.screen.write(text);
    this.#frame ??= requestAnimationFrame(() => followEnd(this.view, () => this.#draw()));
  }

  /** Sends a special key. False leaves the key to the browser. */
  #press({ key, ctrlKey, altKey, metaKey, shiftKey, isComposing }) {
    if (isComposing || metaKey || (shiftKey && (ctrlKey || key === 'Tab' || key === 'Insert'))) return false;
    let text = KEYS[key];
    if (CURSOR_KEYS[key]) text = (this.screen.modes.has(1) ? '\x1bO' : '\x1b[') + CURSOR_KEYS[key];
    else if (ctrlKey && !altKey && /^[a-z[\\\] ]$/i.test(key)) text = String.fromCharCode(key.charCodeAt(0) & 31);
    else if (altKey && !ctrlKey && /^[a-z.]$/.test(key)) text = `\x1b${key}`;
    if (text) this.type(text);
    return Boolean(text);
  }

  #draw() {
    this.#frame = null;
    const { lines, history, modes, x, y } = this.screen;
    this.#history.append(...history.splice(0).map((line) => row(line)));
    while (this.#history.childElementCount > HISTORY_MAX) this.#history.firstChild.remove();
    this.#rows.replaceChildren(...lines.map((line, at) => row(line, at === y && modes.has(25) ? x : -1)));
  }
}

/** A span for each run of cells with one style. */
function row(cells, cursor) {
  const runs = [];
  cells.forEach(({ text, style }, x) => {
    if (x === cursor) runs.push({ text, style: { ...style, inverse: !style.inverse } });
    else if (runs.at(-1)?.style === style) runs.at(-1).text += text;
    else runs.push({ text, style });
  });
  return h('div', {}, runs.map(({ text, style }) => {
    const span = h('span', {}, text);
    const colors = [style.color ?? 'var(--terminal-text)', style.background ?? 'var(--terminal)'];
    [span.style.color, span.style.backgroundColor] = style.inverse ? colors.reverse() : colors;
    for (const name of ['bold', 'italic', 'underline']) span.classList.toggle(name, Boolean(style[name]));
    return span;
  }));
}
