// The frame of every screen, and the way from an address to its screen.

import { openSession, session } from './api.js';
import { changeViews } from './changes.js';
import { deploy } from './deploy.js';
import { h, render } from './dom.js';
import { followEvents } from './events.js';
import { byName, compare, href } from './format.js';
import { nodes } from './nodes.js';
import { overview } from './overview.js';
import { networks, secrets, volumes } from './resources.js';
import { search } from './search.js';
import { serviceScreen } from './service.js';
import { invalidate, load, mount, redraw } from './store.js';
import { heading, prose, warning } from './widgets.js';

/** @type {Map<string, (cluster: Cluster, ...parts: string[]) => Child>} */
const SCREENS = new Map(Object.entries({ '': overview, services: serviceScreen, nodes, networks, volumes, secrets, deploy }));
const MENU = [['', 'Overview'], ['nodes', 'Nodes'], ['networks', 'Networks'], ['volumes', 'Volumes'], ['secrets', 'Secrets']];
const root = document.documentElement;
let hasNavigated = false;

function route() {
  try {
    return location.hash.slice(2).split('/').map(decodeURIComponent);
  } catch {
    return [location.hash];
  }
}

/** @param {Cluster} cluster */
function prepare({ Services, Nodes, Networks, Files }) {
  Services.sort((a, b) => Number(!a.Stack) - Number(!b.Stack) || compare(a.Stack, b.Stack) || byName(a, b));
  for (const list of [Nodes, Networks, Files]) list.sort(byName);
}

function toggleTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.theme = root.dataset.theme = isDark ? 'light' : 'dark';
}

/** @type {(section: string, cluster?: Cluster) => VNode} */
const header = (section, cluster) =>
  h('header', {},
    h('button.skip', { onclick: () => document.querySelector('main')?.focus() }, 'Skip to content'),
    h('a.brand', { href: '#/' }, h('span.fish'), session.title),
    h('nav.menu', { 'aria-label': 'Main' }, MENU.map(([id, label]) => h('a', { href: href(id), 'aria-current': id === section && 'page' }, label))),
    search(cluster), h('button.theme', { 'aria-label': 'Switch between light and dark', onclick: toggleTheme }));

/** @param {Remote<Cluster>} cluster @param {string[]} path */
function content({ value, error, headers }, [section, ...parts]) {
  if (!value) return error ? heading('No connection', prose(error)) : h('p.note', { 'aria-busy': 'true' }, 'Loading…');
  followEvents();
  const isLeaderless = headers?.get('shoal-leader') === 'none';
  return [
    warning(error && `This is the last known state: ${error}`),
    warning(isLeaderless && 'The swarm has no leader, so this view may be out of date and changes will fail. Bring a majority of the managers back online.'),
    section === '' && (error || isLeaderless)
      ? overview(value, 'The cluster is not responding')
      : SCREENS.get(section)?.(value, ...(section ? parts : [])) ?? heading('Page not found', 'Choose a page from the menu.'),
  ];
}

/** Readers hear of a new screen by its focus. @param {HTMLElement} main */
function created(main) {
  if (!hasNavigated) return;
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
}

function draw() {
  const [cluster, path] = [load('/shoal/overview', { prepare }), route()];
  render(/** @type {Element} */ (document.getElementById('app')), [
    header(path[0], cluster.value),
    h('main', { key: path.slice(0, 2).join('/'), tabindex: -1, created }, content(cluster, path)),
    changeViews(),
  ]);
  document.title = `${document.querySelector('h1')?.textContent ?? 'Shoal'} – ${session.title}`;
}

root.dataset.theme = localStorage.theme ?? '';
await openSession();
addEventListener('resize', redraw);
addEventListener('hashchange', async () => {
  hasNavigated = true;
  await openSession();
  invalidate();
  redraw();
});
mount(draw);
