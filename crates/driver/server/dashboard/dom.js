// Elements, and the small parts that all views share. A string always becomes a text node, never HTML.

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

/** Makes an element: h('a.quiet', { href }, 'text'). `onclick` and the like are handlers; false and null are left out. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(' ');
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) element[name] = value;
    else if (value !== false && value != null) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...present(children));
  return element;
}

/** Changes only the nodes that differ, so focus and selection survive. `data-key` gives a child its identity. */
export function update(parent, ...children) {
  const wanted = present(children).map((child) => (child instanceof Node ? child : new Text(child)));
  const keyOf = (node, index) => `${node.nodeName} ${node.dataset?.key ?? index}`;
  const old = new Map([...parent.childNodes].map((node, index) => [keyOf(node, index), node]));
  const nodes = wanted.map((node, index) => adapt(old.get(keyOf(node, index)), node));
  const kept = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!kept.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of kept) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function adapt(node, model) {
  if (!node) return model;
  if (node instanceof Text) {
    if (node.data !== model.data) node.data = model.data;
    return node;
  }
  for (const name of node.getAttributeNames()) if (!model.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of model.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  node.onclick = model.onclick;
  update(node, [...model.childNodes]);
  return node;
}

/** A short age, as kubectl shows it. */
export function age(time) {
  if (!time) return '';
  const seconds = Math.max(0, (Date.now() - Date.parse(time)) / 1000);
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'm']].find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return Math.floor(seconds / size) + unit;
}

export const count = (number, noun) => `${number.toLocaleString('en')} ${noun}${number === 1 ? '' : 's'}`;

/** A mark of health. `tone` is good, wait, bad or off; each has its own shape besides its color. */
export const dot = (tone) => h(`span.dot.${tone}`, { 'aria-hidden': 'true' });

export const quiet = (...text) => h('p.quiet', {}, text);

export const problem = (error) => h('p.problem', { role: 'alert' }, error.message);

export const section = (title, ...content) => h('section', { 'data-key': title }, h('h2', {}, title), content);

/** A select of [value, text] pairs. */
export const select = (label, options, onchange) =>
  h('select', { 'aria-label': label, onchange }, options.map(([value, text]) => h('option', { value }, text)));

/** Shows a modal form. It stays open, with the reason, when `act` fails. */
export function dialog(title, content, verb, act) {
  const failure = h('div');
  const submit = verb && h('button.primary', {}, verb);
  const onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = true;
    await act().then(() => box.close(), (error) => update(failure, problem(error)));
    submit.disabled = false;
  };
  const cancel = h('button', { type: 'button', onclick: () => box.close() }, verb ? 'Cancel' : 'Close');
  const box = h('dialog', { 'aria-label': title, onclose: () => box.remove() },
    h('form', { onsubmit }, h('h2', {}, title), content, failure, h('div.tools', {}, cancel, submit)));
  document.body.append(box);
  box.showModal();
}
