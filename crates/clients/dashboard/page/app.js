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
import { invalidate, load, mount, redraw, staleAge } from './store.js';
import { web } from './web.js';
import { heading, prose, staleWarning, warning } from './widgets.js';

/** @type {Map<string, (cluster: Cluster, ...parts: string[]) => Child>} */
const SCREENS = new Map(Object.entries({ '': overview, services: serviceScreen, nodes, networks, web, volumes, secrets, deploy }));
const MENU = [['', 'Overview'], ['nodes', 'Nodes'], ['networks', 'Networks'], ['web', 'Web'], ['volumes', 'Volumes'], ['secrets', 'Secrets']];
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
function prepare(cluster) {
  // The leader may still run an earlier release.
  cluster.Problems ??= [{
    Kind: 'node-unhealthy', ObjectType: 'cluster', Object: '', ObjectID: '', Cause: '',
    Message: 'the leader runs an older release, which does not report problems', Hint: 'upgrade all managers',
  }];
  const { Services, Nodes, Networks, Files, Problems } = cluster;
  const troubled = new Set(Problems.map((problem) => problem.ObjectID));
  for (const service of Services) service.HasProblem = troubled.has(service.ID);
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
function content(cluster, [section, ...parts]) {
  const { value, error, headers } = cluster;
  if (!value) return error ? heading('No connection', prose(error)) : h('p.note', { 'aria-busy': 'true' }, 'Loading…');
  followEvents();
  const isLeaderless = headers?.get('shoal-leader') === 'none';
  const isStale = staleAge(cluster) !== undefined;
  return [
    staleWarning(cluster),
    warning(isLeaderless && 'The swarm has no leader, so this view may be out of date and changes will fail. Bring a majority of the managers back online.'),
    section === '' && (isStale || isLeaderless)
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
  const isOutdated = staleAge(cluster) !== undefined || cluster.headers?.get('shoal-leader') === 'none';
  render(/** @type {Element} */ (document.getElementById('app')), [
    header(path[0], cluster.value),
    h('main', { key: path.slice(0, 2).join('/'), class: isOutdated && 'stale', tabindex: -1, created }, content(cluster, path)),
    changeViews(),
  ]);
  document.title = `${document.querySelector('h1')?.textContent ?? 'Shoal'} – ${session.title}`;
}

root.dataset.theme = localStorage.theme ?? '';
await openSession();
addEventListener('resize', redraw);
document.addEventListener('visibilitychange', redraw);
addEventListener('hashchange', async () => {
  hasNavigated = true;
  await openSession();
  invalidate();
  redraw();
});
mount(draw);
