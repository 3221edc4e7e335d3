// Nodes, and one node with all that it holds.

import { changeButton, nodeChanges } from './changes.js';
import { charts, loadUsage } from './charts.js';
import { explanation } from './diagnosis.js';
import { h } from './dom.js';
import { eventTable } from './events.js';
import { count, href, memory, percent } from './format.js';
import { PAIRS, choice, field, parsePairs } from './forms.js';
import { isAdmin } from './roles.js';
import { load } from './store.js';
import { table } from './table.js';
import { taskPanel } from './tasks.js';
import { heading, lazy, loaded, pairs, panel, tabBar, tag } from './widgets.js';

const volumesModule = () => import('./volumes.js');
const CARDS_MAX = 8;
const METERS = /** @type {const} */ (['Processor', 'Memory', 'Disk']);
const meterLabel = (/** @type {string} */ field) => (field === 'Processor' ? 'CPU' : field);

/** @param {ClusterNode} node */
function nodeState({ State, Availability, Conditions, Reachable }) {
  if (Reachable === false && State !== 'down') return tag('unreachable', 'bad');
  if (State !== 'ready') return tag(State, State === 'down' ? 'bad' : 'warn');
  if (Conditions.length) return tag('impaired', 'warn');
  return Availability === 'active' ? tag('ready') : tag(Availability, 'idle');
}

/** @type {(node: ClusterNode, host?: HostLoad) => VNode} */
const card = (node, host) =>
  h('a.card', { key: node.ID, href: href('nodes', node.ID) },
    h('div.between', {}, h('b', {}, node.Name), nodeState(node)),
    h('p.soft', {}, `${node.Role} · ${count(node.Tasks, 'task')}`),
    METERS.map((name) => h('div.meter', {}, meterLabel(name),
      h('span.track', {}, host && h('span', { class: host[name] > 0.9 ? 'warn' : 'ok', style: { width: `${host[name] * 100}%` } })),
      h('span.number', {}, host ? percent(host[name]) : '–'))));

/** @param {Cluster} cluster @param {Usage} [usage] */
function nodeTable(cluster, usage) {
  /** @type {Column<ClusterNode>[]} */
  const columns = [
    { head: 'Node', cell: ({ ID, Name }) => h('a.name', { href: href('nodes', ID) }, Name) },
    { head: 'State', cell: nodeState },
    { head: 'Role', cell: ({ Role }) => Role },
    { head: 'Address', class: 'soft wide', cell: ({ Address }) => Address },
    { head: 'Version', class: 'soft wide', cell: ({ Version }) => Version },
    { head: 'Tasks', class: 'number', cell: ({ Tasks }) => Tasks },
  ];
  for (const head of METERS) {
    columns.push({ head: meterLabel(head), class: 'number wide', cell: ({ ID, Reachable }) => (usage?.Hosts[ID] && Reachable !== false ? percent(usage.Hosts[ID][head]) : '–') });
  }
  return table('Nodes', columns, cluster.Nodes, 'No nodes.');
}

/** @type {(cluster: Cluster, usage?: Usage) => VNode} */
export const nodeList = (cluster, usage) => panel('Nodes', null, cluster.Nodes.length > CARDS_MAX
  ? nodeTable(cluster, usage)
  : h('div.cards', {}, cluster.Nodes.map((node) => card(node, node.Reachable === false ? undefined : usage?.Hosts[node.ID]))));

/** @param {string} current */
export const nodeTabs = (current) => isAdmin() && tabBar('Nodes', [], [['nodes', 'Nodes'], ['containers', 'Containers'], ['images', 'Images']], current);

/** @returns {import('./changes.js').Change} */
function joinCommand() {
  const form = { role: 'worker' };
  return {
    verb: 'Show command', name: 'to join', label: 'Add a node', copies: /\S+ swarm join .*/,
    result: 'Keep this command secret, because anyone who has it can join.',
    words: () => ['swarm', 'join-token', form.role],
    effect: () => [h('p', {}, 'Install Shoal on the new machine, then run the join command there.'), choice('Role', form, 'role', { worker: 'Worker', manager: 'Manager' })],
  };
}

/** Only the edited labels are sent, so other people's changes to the rest are kept.
 * @type {(node: ClusterNode, target: string) => import('./changes.js').Change} */
function editLabels({ Name, Labels }, target) {
  const old = Object.entries(Labels).filter((pair) => !/[\r\n]/.test(pair.join()));
  const form = { text: old.map((pair) => pair.join('=')).join('\n') };
  return {
    verb: 'Save', name: `the labels of ${Name}`, label: 'Edit labels', result: 'The labels were saved.',
    words() {
      const now = parsePairs(form.text.replace(/ +$/gm, ''));
      const added = Object.entries(now).flatMap(([key, value]) => (Labels[key] === value ? [] : ['--label-add', `${key}=${value}`]));
      return ['node', 'update', target, ...added, ...old.flatMap(([key]) => (Object.hasOwn(now, key) ? [] : ['--label-rm', key]))];
    },
    effect: () => field(`Labels of ${Name}`, form, 'text', { ...PAIRS, rows: 6, hint: 'One per line. Tasks whose constraints no longer match will leave this node.' }),
  };
}

/** @param {Cluster} cluster @param {string} [id] */
export function nodes(cluster, id) {
  if (id) return nodeScreen(cluster, id);
  const voters = cluster.Nodes.filter((node) => node.Reachable !== null);
  const spare = voters.filter((node) => node.Reachable).length - Math.floor(voters.length / 2) - 1;
  const margin = spare > 0 ? `can lose ${spare} more and keep` : spare < 0 ? 'has lost' : 'cannot lose any without losing';
  return [
    heading('Nodes', `${count(voters.length, 'manager')}; the swarm ${margin} its quorum`, changeButton(joinCommand())),
    nodeTabs('nodes'),
    h('div.panel', {}, nodeTable(cluster, loadUsage().value)),
  ];
}

/** The paths from one node to the nodes in other sites. @param {string} id */
function pathPanel(id) {
  /** @type {Column<PeerPath & { ID: string }>[]} */
  const columns = [
    { head: 'Peer', cell: ({ ID, Peer }) => h('a.name', { href: href('nodes', ID) }, Peer) },
    { head: 'Path', cell: ({ Path, Reason }) => tag(Path, Path === 'none' ? 'bad' : Reason ? 'idle' : 'ok') },
    { head: 'Round trip', class: 'number', cell: ({ RoundTripMs }) => (RoundTripMs === null ? '–' : `${RoundTripMs} ms`) },
    { head: 'Why not direct', class: 'text wide', cell: ({ Reason }) => Reason },
  ];
  /** @param {PeerPath[]} paths */
  const list = (paths) => table('Paths', columns, paths.map((path) => ({ ...path, ID: path.PeerID })), 'No paths.');
  return panel('Paths to other sites', null, loaded(load(`/shoal/nodes/${id}/paths`, { periodic: true }), list));
}

/** @param {Cluster} cluster @param {string} id */
function nodeScreen(cluster, id) {
  const node = cluster.Nodes.find((one) => one.ID === id);
  if (!node) return heading('No such node', 'It may have been removed.');
  const { target, drain, activate, retire } = nodeChanges(cluster, node);
  return [
    heading(node.Name, [nodeState(node), ` ${node.Role} · ${node.Address} · ${count(node.Cores, 'core')} · ${memory(node.Memory)}`],
      changeButton(editLabels(node, target)),
      node.Availability !== 'active' && changeButton(activate), node.Availability !== 'drain' && changeButton(drain),
      node.State === 'down' && changeButton(retire, 'danger')),
    explanation(cluster, 'node', node), charts(loadUsage(`node=${id}`)), taskPanel(cluster, `node=${id}`),
    cluster.Nodes.some((other) => other !== node && (other.Site !== node.Site || node.Site === 'none')) && pathPanel(id),
    panel('Volumes', null, lazy(volumesModule, ({ volumeTable }) => volumeTable(cluster, id))),
    panel('Events', null, eventTable((event) => event.Actor.ID === id)),
    panel('Details', null, pairs([
      ['ID', id], ['Version', node.Version], ['Site', node.Site], ['Certificate', node.Certificate],
      ['Labels', Object.entries(node.Labels).map((pair) => pair.join('=')).join('\n')],
    ])),
  ];
}
