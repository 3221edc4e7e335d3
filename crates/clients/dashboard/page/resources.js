// Networks, volumes, secrets and configs.

import { changeButton, remove } from './changes.js';
import { h } from './dom.js';
import { ago, byName } from './format.js';
import { load } from './store.js';
import { table } from './table.js';
import { heading, loaded, nodeLink, serviceLinks, tag, withoutNodes } from './widgets.js';

const CONTENT_LOSS = 'Its content will be deleted, and services cannot be rolled back to a version that used it.';

/** @type {Column<Named>} */
const NAME = { head: 'Name', cell: ({ Name }) => h('span.name', {}, Name) };

/** @type {(cluster: Cluster, list: 'Files' | 'Volumes', key: string) => string[]} */
const users = (cluster, list, key) => cluster.Services.filter((service) => service[list].includes(key)).map(({ Name }) => Name);

/** @type {(names: string[], kind: string, name: string) => Child} */
const usersOrRemoval = (names, kind, name) => names.length
  ? serviceLinks(names)
  : [h('span.soft', {}, 'no service'), changeButton(remove(kind, name, `No service uses this ${kind}. ${kind === 'network' ? '' : CONTENT_LOSS}`), 'quiet')];

/** The search leads to a list of the one object that was found. @type {<T extends Named>(rows: T[], name?: string) => T[]} */
const only = (rows, name) => (name ? rows.filter((row) => row.Name === name) : rows);

/** @param {Cluster} cluster @param {string} [name] */
export function networks(cluster, name) {
  /** @type {Column<Network>[]} */
  const columns = [
    NAME,
    { head: 'Driver', class: 'wide', cell: ({ Driver, Encrypted }) => [Driver, ' ', Encrypted && tag('encrypted')] },
    { head: 'Subnets', class: 'soft', cell: ({ Subnets }) => Subnets.join(', ') },
    { head: 'Used by', class: 'text', cell: ({ Ingress, Services, Name }) => (Ingress ? 'published ports' : usersOrRemoval(Services, 'network', Name)) },
  ];
  return [heading('Networks', 'Services on the same network find each other by name.'),
    h('div.panel', {}, table('Networks', columns, only(cluster.Networks, name), 'No networks.'))];
}

/** @param {Cluster} cluster @param {string} [name] */
export function secrets(cluster, name) {
  /** @type {Column<DataFile>[]} */
  const columns = [
    NAME,
    { head: 'Kind', class: 'narrow', cell: ({ Kind }) => Kind },
    { head: 'Changed', class: 'soft wide', cell: ({ Updated }) => ago(cluster.Now - Updated) },
    { head: 'Used by', class: 'text', cell: ({ ID, Kind, Name }) => usersOrRemoval(users(cluster, 'Files', ID), Kind, Name) },
  ];
  return [heading('Secrets and configs', 'Their content is never shown here.'),
    h('div.panel', {}, table('Secrets and configs', columns, only(cluster.Files, name), 'No secrets or configs.'))];
}

/** @typedef {Volumes['Nodes'][''][0] & { ID: string, Node: string }} VolumeRow */

/** @param {Volumes & { rows: VolumeRow[] }} answer */
function prepare(answer) {
  const rows = Object.entries(answer.Nodes).sort().flatMap(([Node, all]) => all.map((one) => ({ ...one, Node, ID: Node + one.Name })));
  answer.rows = rows.sort(byName);
}

/** @param {Cluster} cluster */
export function volumeTable(cluster, node = '') {
  /** @type {Column<VolumeRow>[]} */
  const columns = [
    NAME,
    { head: 'Node', cell: ({ Node }) => nodeLink(cluster, Node) },
    { head: 'State', class: 'narrow', cell: ({ InUse, Created }) => (!Created ? tag('node down', 'bad') : InUse ? tag('in use') : tag('unused', 'idle')) },
    { head: 'Created', class: 'soft wide', cell: ({ Created }) => (Created ? ago(cluster.Now - Created) : '–') },
    { head: 'Used by', class: 'wide', cell: ({ Name }) => serviceLinks(users(cluster, 'Volumes', Name)) },
  ];
  // A node that is down can't list its volumes, but the managers remember those that only it has.
  const unreachable = cluster.Nodes.filter(({ ID }) => !node || ID === node).flatMap(({ ID, OnlyCopies = [] }) =>
    OnlyCopies.map((Name) => ({ Name, Node: ID, ID: `down ${ID}${Name}`, Created: 0, InUse: false })));
  return loaded(load(`/shoal/overview/volumes?node=${node}`, { periodic: true, prepare }), ({ rows, Missing }) =>
    [table('Volumes', columns, [...rows, ...unreachable].sort(byName), 'No volumes.'), withoutNodes(Missing)]);
}

/** @param {Cluster} cluster */
export const volumes = (cluster) => [heading('Volumes', 'Volumes and the nodes that store their data.'), h('div.panel', {}, volumeTable(cluster))];
