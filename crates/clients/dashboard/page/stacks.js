// The cluster's stacks, and the table of them on the first screen.

import { h } from './dom.js';
import { byName, href, localTimes } from './format.js';
import { gitSummary } from './git.js';
import { usageColumns } from './service-table.js';
import { loadSites } from './sites.js';
import { load } from './store.js';
import { table } from './table.js';
import { school, tag } from './widgets.js';

/** @returns {Remote<Stack[]>} */
export const loadRecords = () => load('/shoal/stacks');

/** @type {(cluster: Cluster, records?: Stack[]) => StackRow[]} */
export function findStacks(cluster, records = []) {
  const members = Map.groupBy(cluster.Services, ({ Stack }) => Stack);
  const known = new Map(records.map((record) => [record.Name, record]));
  const health = new Map(Object.entries(cluster.Stacks ?? {}));
  const names = [...new Set([...members.keys(), ...known.keys()])].filter(Boolean);

  return names.map((Name) => {
    const services = members.get(Name) ?? [];
    return { ...known.get(Name), ID: Name, Name, services, health: health.get(Name) ?? 'unknown' };
  }).sort(byName);
}

/** @param {StackRow} stack */
export function stackState({ health }) {
  if (health === 'healthy') return tag(health);
  return tag(health, health === 'unknown' ? 'idle' : 'warn');
}

/** @param {StackRow} stack */
export function expiry({ Expires, RemovesVolumes }) {
  if (Expires === 'paused') return 'expiry is paused';
  if (Expires === 'removing') return 'expired, being removed';
  return Expires && `expires ${localTimes(Expires)}${RemovesVolumes ? ', with its volumes' : ''}`;
}

/** Jobs are left out, because their tasks are meant to exit. @param {StackRow} stack */
function tasks({ services }) {
  const lasting = services.filter(({ Completed }) => Completed === null);
  return school({
    Running: lasting.reduce((sum, { Running }) => sum + Running, 0),
    Desired: lasting.reduce((sum, { Desired }) => sum + Desired, 0),
    Reasons: lasting.flatMap(({ Reasons }) => Reasons),
    Completed: null, LastRun: null, NextRun: null,
  });
}

/** @param {StackRow} stack */
function source(stack) {
  const { Git, HasSource, Expires } = stack;
  const files = HasSource ? 'stored files' : loadRecords().value ? 'not stored' : '';
  return [Git ? gitSummary(Git) : files, Expires && h('small.host', {}, expiry(stack))];
}

/** @type {(stacks: StackRow[], usage: Usage | undefined, empty: string) => Child} */
export function stackTable(stacks, usage, empty) {
  const sitesOf = loadSites();
  /** @param {StackRow} stack */
  const name = ({ Name, services }) => [
    h('a.name', { href: href('stacks', Name) }, Name),
    h('small.host', {}, sitesOf(services, 2)),
  ];

  /** @type {Column<StackRow>[]} */
  const columns = [
    { head: 'Stack', cell: name },
    { head: 'State', class: 'narrow', cell: stackState },
    { head: 'Tasks', class: 'school', cell: tasks },
    { head: 'Source', class: 'soft wide', cell: source },
    { head: 'Services', class: 'number wide', cell: ({ services }) => services.length },
    ...usageColumns(usage, (/** @type {StackRow} */ stack) => stack.services),
  ];
  return table('Stacks', columns, stacks, empty);
}
