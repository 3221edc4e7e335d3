// The frame of every screen, and the way from an address to its screen.

import { isShared, openSession, session } from './api.js';
import { changeViews } from './changes.js';
import { h, render } from './dom.js';
import { followEvents } from './events.js';
import { byName, compare, href } from './format.js';
import { nodes } from './nodes.js';
import { overview } from './overview.js';
import { isAdmin, mayDeploy, seesCluster } from './roles.js';
import { search } from './search.js';
import { serviceScreen } from './service.js';
import { account, finishSignIn, signInScreen } from './signin.js';
import { invalidate, load, mount, redraw, staleAge } from './store.js';
import { heading, lazy, prose, staleWarning, warning } from './widgets.js';

/** @typedef {(cluster: Cluster, ...parts: string[]) => Child} View */

/** @type {<K extends string>(name: K, source: () => Promise<Record<NoInfer<K>, View>>) => View} */
const deferred = (name, source) => (...args) => lazy(source, (module) => module[name](...args));

const stackScreen = deferred('stackScreen', () => import('./stack.js'));

/** A screen with a `label` is in the menu. `under` names the entry to highlight for the others.
 * @type {{ id: string, label?: string, under?: string, needs?: () => boolean, view: View }[]} */
const SCREENS = [
  { id: '', label: 'Overview', view: overview },
  { id: 'stacks', under: '', view: (cluster, name, tab) => (name ? stackScreen(cluster, name, tab) : overview(cluster)) },
  { id: 'deploy', under: '', needs: mayDeploy, view: deferred('deploy', () => import('./deploy.js')) },
  { id: 'services', under: '', view: serviceScreen },
  { id: 'nodes', label: 'Nodes', needs: seesCluster, view: nodes },
  { id: 'containers', under: 'nodes', needs: isAdmin, view: deferred('containers', () => import('./host.js')) },
  { id: 'images', under: 'nodes', needs: isAdmin, view: deferred('images', () => import('./host.js')) },
  { id: 'networks', label: 'Networks', view: deferred('networks', () => import('./resources.js')) },
  { id: 'web', label: 'Web', view: deferred('web', () => import('./web.js')) },
  { id: 'volumes', label: 'Volumes', needs: seesCluster, view: deferred('volumes', () => import('./volumes.js')) },
  { id: 'secrets', label: 'Secrets', view: deferred('secrets', () => import('./resources.js')) },
  { id: 'configs', under: 'secrets', needs: mayDeploy, view: deferred('configScreen', () => import('./edit-config.js')) },
  { id: 'audit', label: 'Audit', needs: mayDeploy, view: deferred('audit', () => import('./audit.js')) },
  { id: 'admin', label: 'Admin', needs: isAdmin, view: deferred('admin', () => import('./admin.js')) },
];
const screenOf = (/** @type {string} */ section) => SCREENS.find(({ id }) => id === section);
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

/** Prefers the name from `swarm update --cluster-name` to that of the node. @returns {string} */
const clusterName = () => load('/info', { periodic: true }).value?.Swarm?.Cluster?.Spec?.Labels?.['shoal.cluster-name'] || session.title;

/** @type {(section: string, cluster?: Cluster) => VNode} */
const header = (section, cluster) =>
  h('header', {},
    h('button.skip', { onclick: () => document.querySelector('main')?.focus() }, 'Skip to content'),
    h('a.brand', { href: '#/' }, h('span.fish'), clusterName()),
    h('nav.menu', { 'aria-label': 'Main' }, SCREENS.map(({ id, label, needs }) => label && needs?.() !== false &&
      h('a', { href: href(id), 'aria-current': id === (screenOf(section)?.under ?? section) && 'page' }, label))),
    search(cluster), h('button.theme', { 'aria-label': 'Switch between light and dark', onclick: toggleTheme }));

/** @param {Remote<Cluster>} cluster @param {string[]} path */
function content(cluster, [section, ...parts]) {
  const { value, error, headers } = cluster;
  if (!value) return error ? heading(cluster.isDenied ? 'No access' : 'No connection', prose(error)) : h('p.note', { 'aria-busy': 'true' }, 'Loading…');
  if (seesCluster()) followEvents();
  const screen = screenOf(section);
  if (screen?.needs?.() === false) return heading('No access', "Your token doesn't allow this screen. Choose another from the menu.");

  const isLeaderless = headers?.get('shoal-leader') === 'none';
  const isStale = staleAge(cluster) !== undefined;
  return [
    staleWarning(cluster),
    warning(isLeaderless && 'The swarm has no leader, so this view may be out of date and changes will fail. Bring a majority of the managers back online.'),
    section === '' && (isStale || isLeaderless)
      ? overview(value, 'The cluster is not responding')
      : screen?.view(value, ...(section ? parts : [])) ?? heading('Page not found', 'Choose a page from the menu.'),
  ];
}

/** Readers hear of a new screen by its focus. @param {HTMLElement} main */
function created(main) {
  if (!hasNavigated) return;
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
}

function signedInPage() {
  const [cluster, path] = [load('/shoal/overview', { prepare }), route()];
  const isOutdated = staleAge(cluster) !== undefined || cluster.headers?.get('shoal-leader') === 'none';
  return [
    header(path[0], cluster.value),
    h('main', { key: path.slice(0, 2).join('/'), class: isOutdated && 'stale', tabindex: -1, created }, content(cluster, path)),
    isShared && account(),
    changeViews(),
  ];
}

function draw() {
  const isSignedOut = isShared && !session.token;
  render(/** @type {Element} */ (document.getElementById('app')), isSignedOut ? [signInScreen()] : signedInPage());
  document.title = `${document.querySelector('h1')?.textContent ?? 'Shoal'} – ${isSignedOut ? session.title : clusterName()}`;
}

root.dataset.theme = localStorage.theme ?? '';
await openSession();
if (isShared) await finishSignIn();
addEventListener('session', redraw);
addEventListener('resize', redraw);
document.addEventListener('visibilitychange', redraw);
addEventListener('hashchange', async () => {
  hasNavigated = true;
  await openSession();
  invalidate();
  redraw();
});
mount(draw);
