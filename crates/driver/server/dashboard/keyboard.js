// Shortcuts. An element declares its key in `aria-keyshortcuts`; j and k walk through the links of the class `item`.

import { dialog, h } from './dom.js';

const HELP = [
  ['1 … 7', 'Go to a page'],
  ['j k', 'Next and previous item; Enter opens it'],
  ['/', 'Filter the list'],
  ['n', 'Choose the namespace'],
  ['d w e y', 'Summary, why, Events, YAML'],
  ['l t v', 'Logs, terminal of a pod, revisions of a workload'],
  ['s r', 'Scale, restart'],
  ['Esc', 'Leave a field, or go to the list'],
];

export function showKeys() {
  dialog('Keys', h('dl.keys', {}, HELP.map(([keys, text]) => [h('dt', {}, h('kbd', {}, keys)), h('dd', {}, text)])));
}

function step(by) {
  const items = [...document.querySelectorAll('main a.item[href]')];
  items[Math.max(0, items.indexOf(document.activeElement) + by)]?.focus();
}

export function onKey(event) {
  const { key, target } = event;
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog')) return;
  if (target.matches('input, select, textarea')) {
    if (key === 'Escape') target.blur();
    else if (target.type === 'search' && ['Enter', 'ArrowDown'].includes(key)) step(1);
    else return;
  } else if (key === 'j' || key === 'k') {
    step(key === 'j' ? 1 : -1);
  } else {
    const element = document.querySelector(key === '/' ? '[type=search]' : `[aria-keyshortcuts="${CSS.escape(key)}"]`);
    if (!element) return;
    if (element.matches('input, select')) element.focus();
    else element.click();
  }
  event.preventDefault();
}
