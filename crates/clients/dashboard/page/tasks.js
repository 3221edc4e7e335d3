// The tasks of a service or a node.

import { h } from './dom.js';
import { ago, byName, count, href, moment } from './format.js';
import { mayDeploy } from './roles.js';
import { load, update, use } from './store.js';
import { table } from './table.js';
import { filterField, loaded, nodeLink, note, panel, tag } from './widgets.js';

/** @param {Task} task */
const hasFailed = ({ State }) => State === 'failed' || State === 'rejected';

/**
 * Slots in trouble come first, and the history last. Only a service's list shows whether a slot has got over a failure.
 * @param {Task[]} tasks @param {boolean} isOfService
 */
function sort(tasks, isOfService) {
  const sound = new Set(tasks.filter((task) => task.Active && task.State === 'running').map((task) => task.Name));
  const rank = (/** @type {Task} */ task) => (!sound.has(task.Name) && (task.Active || (isOfService && hasFailed(task))) ? 0 : task.Active ? 1 : 2);
  tasks.sort((a, b) => rank(a) - rank(b) || byName(a, b) || b.Since - a.Since);
  // The last result of a slot that doesn't run is not history yet.
  const seen = new Set(sound);
  for (const task of tasks.filter(({ Active }) => !Active)) {
    task.IsHistory = isOfService ? seen.has(task.Name) || task.State === 'shutdown' : !task.AwaitsNode;
    seen.add(task.Name);
  }

  // A replacement is `ready` while it waits for the restart delay, which would look healthy.
  const failing = new Set(tasks.filter(hasFailed).map((task) => task.Name));
  for (const task of tasks) {
    if (task.Active && task.State === 'ready' && failing.has(task.Name) && !sound.has(task.Name)) task.State = 'restarting';
  }
}

/** @type {(scope: string) => Remote<Task[]>} */
export const loadTasks = (scope) => load(`/shoal/overview/tasks?${scope}`, { prepare: (tasks) => sort(tasks, scope.startsWith('service')) });

/** @param {Cluster} cluster @param {string} scope */
export function taskPanel(cluster, scope) {
  const filter = use(`task filter ${scope}`, { query: '', showsFinished: false });
  const query = filter.query.toLowerCase();
  /** @type {(task: Task, tab: string, label: string) => Child} */
  const link = ({ ID, Name }, tab, label) =>
    h('a', { href: href('services', Name.replace(/\.[^.]*$/, ''), tab, ID), 'aria-label': `${label} of ${Name}` }, label);
  /** @type {Column<Task>[]} */
  const columns = [
    { head: 'Task', cell: ({ Name, Active }) => h(Active ? 'span.name' : 'span.soft', {}, Name) },
    { head: 'State', class: 'narrow', cell: (task) => tag(task.State, hasFailed(task) ? 'bad' : !task.Active ? 'idle' : task.State === 'running' ? '' : 'warn') },
    { head: 'Node', class: 'narrow wide', cell: ({ Node }) => nodeLink(cluster, Node) },
    { head: 'Since', class: 'narrow soft wide', cell: ({ Since }) => h('span', { title: moment(Since) }, ago(cluster.Now - Since)) },
    { head: 'Reason', class: 'text', cell: ({ Why }) => Why },
    { head: 'Open', class: 'narrow links', cell: (task) => [task.Node && !['rejected', 'unknown'].includes(task.State) && link(task, 'logs', 'Log'), task.State === 'running' && mayDeploy() && link(task, 'shell', 'Shell')] },
  ];
  const matches = (/** @type {Task} */ { Name, State, Why }) => `${Name} ${State} ${Why}`.toLowerCase().includes(query);
  /** @param {Task[]} tasks */
  function rows(tasks) {
    if (query) return table('Tasks', columns, tasks.filter(matches), 'No task matches the filter.');
    const current = tasks.filter((task) => !task.IsHistory);
    const folded = tasks.length - current.length;
    const onclick = () => update(filter, { showsFinished: !filter.showsFinished });
    return [
      table('Tasks', columns, filter.showsFinished ? tasks : current, 'No current tasks.'),
      folded > 0 && note(h('button.quiet', { onclick, 'aria-expanded': String(filter.showsFinished) },
        `${filter.showsFinished ? 'Hide' : 'Show'} ${count(folded, 'finished task')}`)),
    ];
  }
  return panel('Tasks', filterField('Filter tasks', filter), loaded(loadTasks(scope), rows));
}
