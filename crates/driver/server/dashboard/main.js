// The start of the page: sign-in, the frame around all views, and the routes.
// A route is `#/PAGE`, `#/KIND` or `#/KIND/NAMESPACE/NAME/TAB`, with `-` for no namespace.

import { session, signIn, signOut } from './api.js';
import { h, quiet, update } from './dom.js';
import { eventsPage } from './events.js';
import { setMembers } from './health.js';
import { onKey, showKeys } from './keyboard.js';
import { WORKLOADS, discover, kinds } from './kinds.js';
import { kindsPage, listPage } from './list.js';
import { Scope } from './live.js';
import { objectPage } from './object.js';
import { overviewPage } from './overview.js';

/** A page draws itself, or lists the kinds in `ids`. */
const PAGES = [
  { route: '', title: 'Overview', draw: overviewPage },
  { route: 'workloads', title: 'Workloads', ids: [...WORKLOADS, 'jobs.batch', 'cronjobs.batch'] },
  { route: 'pods', title: 'Pods', ids: ['pods'] },
  { route: 'services', title: 'Services', ids: ['services'] },
  { route: 'nodes', title: 'Nodes', ids: ['nodes'] },
  { route: 'events', title: 'Events', draw: eventsPage },
  { route: 'kinds', title: 'More', draw: kindsPage },
];
const THEMES = ['system', 'light', 'dark'];

const main = h('main', { tabindex: -1 });
const navigation = h('nav', { 'aria-label': 'Pages' });
const offline = h('p.offline', { role: 'alert', hidden: true }, 'The cluster is not responding. This is its last known state.');
const logo = () => h('img', { src: 'icon.svg', alt: '' });
/** The scopes of the frame and of the current view. */
let frame, view;
/** The empty string stands for all namespaces. */
let namespace = localStorage.getItem('coracle.namespace') ?? '';

function setNamespace(name) {
  namespace = name;
  localStorage.setItem('coracle.namespace', name);
}

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  localStorage.setItem('coracle.theme', theme);
}

function route() {
  try {
    return location.hash.slice(2).split('/').map(decodeURIComponent);
  } catch {
    return [location.hash];
  }
}

function showView() {
  view?.close();
  view = new Scope();
  document.querySelector('dialog')?.close();
  const [id, objectNamespace, name, tab] = route();
  const kind = kinds.get(id);
  const page = PAGES.find(({ route }) => route === id) ?? (kind && { title: kind.plural, ids: [id] });
  let content = h('h1', {}, 'There is no such page.');
  if (kind && name) content = objectPage(view, kind, { namespace: kind.isNamespaced ? objectNamespace : '', name }, tab);
  else if (page) content = (page.draw ?? listPage)(view, namespace, page.title, page.ids);
  main.replaceChildren(...[content].flat());
  document.title = [name ?? page?.title, 'Coracle'].filter(Boolean).join(' · ');

  const current = PAGES.find(({ route, ids }) => route === id || ids?.includes(id)) ?? PAGES.at(-1);
  update(navigation, PAGES.map((page, at) =>
    h('a', { href: `#/${page.route}`, 'aria-current': page === current && 'page', 'aria-keyshortcuts': at + 1 }, page.title)));
  for (const link of document.querySelectorAll('[aria-current]')) link.scrollIntoView({ block: 'nearest' });
  scrollTo(0, 0);
}

/** A user who may not list namespaces types the name. */
function namespaceChooser() {
  const namespaces = frame.watch('namespaces');
  const onchange = ({ target }) => {
    setNamespace(target.value.trim());
    const [id, , name] = route();
    if (name) location.hash = `#/${id}`;
    else showView();
  };
  const attributes = { 'aria-label': 'Namespace', 'aria-keyshortcuts': 'n', onchange };
  return frame.show(h('div.namespace'), () => {
    if (namespaces.error?.code === 403) return h('input', { ...attributes, placeholder: 'Namespace', value: namespace });
    const names = new Set(['', ...namespaces.rows.map(({ object }) => object.metadata.name), namespace]);
    const option = (value) => h('option', { value, 'data-key': value, selected: value === namespace }, value || 'All namespaces');
    return h('select', attributes, [...names].map(option));
  });
}

/** The question names a namespace without pods, so that the server examines none. */
function followMembers() {
  const status = frame.poll('/coracle/v1/status', { namespace: 'kube-public' });
  frame.onChange(() => {
    setMembers(status.value?.members);
    view?.changed();
  });
}

function footer() {
  const { theme } = document.documentElement.dataset;
  const nextTheme = () => {
    setTheme(THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length]);
    frame.changed();
  };
  return [
    h('span', {}, `${session.user}, until ${new Date(session.expires).toLocaleTimeString([], { timeStyle: 'short' })}`),
    h('button', { onclick: showKeys, 'aria-keyshortcuts': '?' }, 'Keys'),
    h('button', { onclick: nextTheme }, `Theme: ${theme}`),
    h('button', { onclick: signOut }, 'Sign out'),
  ];
}

function closeScopes() {
  view?.close();
  frame?.close();
  frame = null;
}

function showSignIn(title, reason) {
  closeScopes();
  document.title = 'Coracle';
  document.body.replaceChildren(h('main.welcome', {},
    logo(), h('h1', {}, title), reason && quiet(`Reason: ${reason}.`),
    quiet('This command prints a link that signs you in:'), h('code.command', {}, 'coracle dashboard')));
}

async function navigate() {
  const link = new URLSearchParams(location.hash.slice(1));
  if (link.has('code')) {
    closeScopes();
    history.replaceState(null, '', '#/');
    await signIn(link.get('code'));
    setNamespace(link.get('namespace') ?? '');
  }
  if (!session) return showSignIn('Welcome to Coracle');
  // A new CustomResourceDefinition may have added a kind.
  if (!frame) await discover();
  else if (route()[0] === 'kinds') discover().then(() => view.changed(), () => {});
  if (!frame) {
    frame = new Scope();
    followMembers();
    const header = h('header', {}, h('a.brand', { href: '#/' }, logo(), 'Coracle'), navigation, namespaceChooser());
    document.body.replaceChildren(header, offline, main, frame.show(h('footer'), footer));
  }
  showView();
  main.focus({ preventScroll: true });
}

const start = () => navigate().catch((error) => showSignIn('You are not signed in', error.message));

setTheme(localStorage.getItem('coracle.theme') ?? THEMES[0]);
addEventListener('hashchange', start);
addEventListener('keydown', onKey);
addEventListener('signedout', ({ detail }) => showSignIn(detail));
addEventListener('connection', ({ detail }) => offline.toggleAttribute('hidden', detail));
start();
