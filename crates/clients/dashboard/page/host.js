// The containers and images of the manager that the dashboard is connected to.

import { h } from './dom.js';
import { ago, byName, size } from './format.js';
import { nodeTabs } from './nodes.js';
import { load, use } from './store.js';
import { table } from './table.js';
import { command, filterField, heading, loaded, panel, serviceLinks, tag } from './widgets.js';

/** @type {(title: string, path: string, words: string[], nameOf: (row: any) => string, columns: Column<any>[]) => Child} */
function screen(title, path, words, nameOf, columns) {
  const kind = title.toLowerCase();
  const filter = use(`filter ${kind}`, { query: '' });
  const node = load('/info', { periodic: true }).value?.Name ?? 'this manager';
  /** @param {{ Id: string }[]} all */
  function list(all) {
    const rows = all.map((row) => ({ ...row, ID: row.Id, Name: nameOf(row) })).filter(({ Name }) => Name.toLowerCase().includes(filter.query.toLowerCase()));
    return table(title, [{ head: 'Name', cell: ({ Name }) => h('span.name', {}, Name) }, ...columns], rows.sort(byName), `No ${kind} found.`);
  }
  return [heading(title, command(words)), nodeTabs(kind), panel(`On ${node}`, filterField(`Filter ${kind}`, filter), loaded(load(path, { periodic: true }), list))];
}

export const containers = () => screen('Containers', '/containers/json?all=1', ['ps', '--all'], ({ Names }) => Names[0].slice(1), [
  { head: 'State', class: 'narrow', cell: ({ State }) => tag(State, State === 'running' ? '' : 'idle') },
  { head: 'Status', class: 'soft wide', cell: ({ Status }) => Status },
  { head: 'Image', class: 'soft wide clip', cell: ({ Image }) => Image.split('@')[0] },
  { head: 'Service', class: 'wide', cell: ({ Labels }) => serviceLinks([Labels?.['com.docker.swarm.service.name']].filter(Boolean)) },
]);

/** @param {Cluster} cluster */
export const images = (cluster) =>
  screen('Images', '/images/json', ['image', 'ls'], ({ RepoTags, RepoDigests }) => RepoTags?.join(', ') || RepoDigests?.[0]?.split('@')[0] || 'untagged', [
    { head: 'ID', class: 'soft wide', cell: ({ ID }) => h('code', {}, ID.replace('sha256:', '').slice(0, 12)) },
    { head: 'Created', class: 'soft wide', cell: ({ Created }) => (Created > 0 ? ago(cluster.Now - Created * 1000) : '–') },
    { head: 'Size', class: 'number', cell: ({ Size }) => size(Size) },
  ]);
