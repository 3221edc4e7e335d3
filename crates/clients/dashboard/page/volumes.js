// Volumes, with their sizes and backups.

import { changeButton, simple } from './changes.js';
import { explanation } from './diagnosis.js';
import { h } from './dom.js';
import { ago, byName, duration, href, moment, size } from './format.js';
import { isAdmin } from './roles.js';
import { load } from './store.js';
import { table } from './table.js';
import { command, heading, loaded, nodeLink, note, pairs, panel, prose, serviceLinks, tag, warning, withoutNodes } from './widgets.js';

/** @typedef {Volumes['Nodes'][''][0] & { ID: string, Node: string }} VolumeRow */

/** Nodes measure their volumes for this, so it is refreshed rarely. @type {() => Remote<VolumeDetails[]>} */
const loadDetails = () => load('/shoal/volumes', { periodic: true, periodMs: 30_000 });

/** @param {VolumeDetails} [volume] */
const dataSize = (volume) => (volume?.SizeBytes == null ? '–' : size(volume.SizeBytes));
/** @param {VolumeDetails} [volume] */
const lastBackup = (volume) => (!volume?.BackupTarget ? '–' : volume.BackupAgeMs === null ? tag('none yet', 'warn') : ago(volume.BackupAgeMs));
/** @param {VolumeDetails} [volume] */
const standby = (volume) => (!volume?.Holder ? '–' : volume.CopyAgeMs === null ? volume.Holder : `${volume.Holder}, ${duration(volume.CopyAgeMs).toLowerCase()} old`);
/** @param {VolumeDetails} [volume] */
const status = (volume) => prose(volume?.Status || volume?.Kept || '');
/** @type {Column<Named>} */
const NAME = { head: 'Name', cell: ({ Name }) => h('a.name', { href: href('volumes', Name) }, Name) };

/** @param {Volumes & { rows: VolumeRow[] }} answer */
function prepare(answer) {
  const rows = Object.entries(answer.Nodes).sort().flatMap(([Node, all]) => all.map((one) => ({ ...one, Node, ID: Node + one.Name })));
  answer.rows = rows.sort(byName);
}

/** @param {Cluster} cluster */
export function volumeTable(cluster, node = '') {
  const hosts = new Map(cluster.Nodes.map(({ ID, Name }) => [ID, Name]));
  if (!isAdmin()) return detailTable(({ Node }) => !node || Node === hosts.get(node));

  const known = new Map(loadDetails().value?.map((one) => [`${one.Node} ${one.Name}`, one]));
  const details = (/** @type {VolumeRow} */ { Node, Name }) => known.get(`${hosts.get(Node) ?? Node} ${Name}`);
  /** @type {Column<VolumeRow>[]} */
  const columns = [
    NAME,
    { head: 'Node', cell: ({ Node }) => nodeLink(cluster, Node) ?? tag('removed', 'bad') },
    { head: 'State', class: 'narrow', cell: ({ InUse, Created }) => (!Created ? tag('unreachable', 'bad') : InUse ? tag('in use') : tag('unused', 'idle')) },
    { head: 'Size', class: 'number', cell: (row) => dataSize(details(row)) },
    { head: 'Standby', class: 'wide', cell: (row) => standby(details(row)) },
    { head: 'Last backup', class: 'wide', cell: (row) => lastBackup(details(row)) },
    { head: 'Created', class: 'soft wide', cell: ({ Created }) => (Created ? ago(cluster.Now - Created) : '–') },
    { head: 'Used by', class: 'wide wraps', cell: ({ Name }) => serviceLinks(cluster.Services.filter((one) => one.Volumes.includes(Name)).map((one) => one.Name)) },
    { head: 'Status', class: 'text', cell: (row) => status(details(row)) },
  ];
  /** The managers remember the volumes of a node that hasn't responded, or has been removed. @param {Volumes['Nodes']} responses */
  const unreachable = (responses) => [...known].flatMap(([ID, { Name, Node: host, CsiDriver }]) => {
    const Node = cluster.Nodes.find((one) => one.Name === host)?.ID ?? host;
    return CsiDriver || Node in responses || (node && Node !== node) ? [] : { ID, Name, Node, Created: 0, InUse: false };
  });
  return loaded(load(`/shoal/overview/volumes?node=${node}`, { periodic: true, prepare }), ({ rows, Nodes, Missing }) =>
    [table('Volumes', columns, [...rows, ...unreachable(Nodes)].sort(byName), 'No volumes.'), withoutNodes(Missing)]);
}

/** @param {(volume: VolumeDetails) => boolean} isWanted */
function detailTable(isWanted) {
  /** @type {Column<VolumeDetails & Named>[]} */
  const columns = [
    NAME,
    { head: 'Node', cell: ({ Node }) => Node },
    { head: 'Size', class: 'number', cell: dataSize },
    { head: 'Standby', cell: standby },
    { head: 'Last backup', cell: lastBackup },
    { head: 'Status', class: 'text', cell: status },
  ];
  return loaded(loadDetails(), (all) => table('Volumes', columns, all.filter(isWanted).map((one) => ({ ...one, ID: `${one.Node} ${one.Name}` })), 'No named volumes found.'));
}

/** @type {Column<{ ID: string, TimeMs: number, SizeBytes: number, AddedBytes: number, IsAfterEmptyStart: boolean }>[]} */
const BACKUPS = [
  { head: 'Backup', cell: ({ ID, IsAfterEmptyStart }) => [h('code', {}, ID.slice(0, 8)), ' ', IsAfterEmptyStart && tag('after data loss', 'warn')] },
  { head: 'Time', cell: ({ TimeMs }) => moment(TimeMs) },
  { head: 'Size', class: 'number', cell: ({ SizeBytes }) => size(SizeBytes) },
  { head: 'Added', class: 'number wide', cell: ({ AddedBytes }) => size(AddedBytes) },
];

/** @param {string} name */
function backupList(name) {
  const backups = load(`/shoal/volumes/${encodeURIComponent(name)}/backups`, { periodic: true, periodMs: 30_000 });
  const unreadable = backups.headers?.get('shoal-unreadable');
  return [unreadable && warning(`These backups cannot be read: ${unreadable}`), loaded(backups, (all) => table('Backups', BACKUPS, all.toReversed(), 'No backups yet.'))];
}

/** @param {string} volume The argument that selects it in a command. */
const backUpButton = (volume) => changeButton(simple('Back up', volume, ['volume', 'backup', volume], 'The volume will be backed up now.', 'was backed up'));

/** @param {Cluster} cluster @param {string} name */
function volumeScreen(cluster, name) {
  const { value } = loadDetails();
  if (value?.every(({ Name }) => Name !== name)) return heading('No such volume', 'It may have been removed, or be an anonymous volume.');
  const backedUp = value?.filter(({ Name, BackupTarget }) => Name === name && BackupTarget) ?? [];
  const hasProblem = cluster.Problems.some(({ ObjectType, Object }) => ObjectType === 'volume' && Object === name);
  const data = [hasProblem && explanation(cluster, 'volume', { ID: name, Name: name }),
    panel('Data', command(['volume', 'ls', '--cluster']), detailTable(({ Name }) => Name === name))];
  if (backedUp.length > 1) {
    return [heading(name, 'Several nodes have a different volume with this name.'), data, backedUp.map(({ Node }) =>
      panel(`Backups of the volume on ${Node}`, backUpButton(`${name}@${Node}`), isAdmin() && backupList(`${name}@${Node}`)))];
  }

  const target = backedUp[0]?.BackupTarget;
  return [
    heading(name, target ? `Backed up to ${target}` : 'Volume', target && backUpButton(name)),
    data,
    value && isAdmin() && panel('Backups', command(['volume', 'backups', name]),
      target ? backupList(name) : note(prose('This volume has no backups. To turn them on, give it a `shoal.backup` label.'))),
  ];
}

const clusterBackup = () => panel("Backups of the cluster's state", null, loaded(load('/shoal/swarm/backup/schedule', { periodic: true }), (plan) => (plan
  ? [warning(plan.Error), pairs([['Target', plan.Target], ['Schedule', plan.Schedule], ['Last backup', plan.File ? ago(plan.AgeMs) : 'none yet']])]
  : note(prose('No backups are scheduled. See `shoal swarm backup --help`.')))));

/** @param {Cluster} cluster @param {string} [name] */
export const volumes = (cluster, name) => (name ? volumeScreen(cluster, name)
  : [heading('Volumes', 'Volumes and the nodes that store their data.'), h('div.panel', {}, volumeTable(cluster)), isAdmin() && clusterBackup()]);
