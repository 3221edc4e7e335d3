// The first screen.

import { alertList, findAlerts } from './alerts.js';
import { changeButton, removeStack, rollBackStack } from './changes.js';
import { charts, loadUsage } from './charts.js';
import { h } from './dom.js';
import { count, href, memory, rounded } from './format.js';
import { nodeList } from './nodes.js';
import { mayDeploy, seesCluster } from './roles.js';
import { use } from './store.js';
import { table } from './table.js';
import { filterField, heading, loadHostNames, panel, school, serviceState } from './widgets.js';

/** @returns {Column<Service>[]} */
export function serviceColumns() {
  const hostsOf = loadHostNames();
  /** @param {Service} service */
  function name({ Name }) {
    const [first, ...more] = hostsOf(Name);
    return [h('a.name', { href: href('services', Name) }, Name), first && h('small.host', {}, first, more.length > 0 && ` +${more.length}`)];
  }
  return [
    { head: 'Service', cell: name },
    { head: 'State', class: 'narrow', cell: serviceState },
    { head: 'Tasks', class: 'school', cell: school },
    { head: 'Image', class: 'soft wide clip', cell: ({ Image }) => Image },
    { head: 'Ports', class: 'number wide', cell: ({ Ports }) => Ports.slice(0, 2).join(', ') + (Ports.length > 2 ? ', …' : '') },
  ];
}

export const deployLink = () => mayDeploy() && h('a.button', { href: '#/deploy' }, 'Deploy a Compose file');

/** @param {Cluster} cluster */
export function overview(cluster, trouble = '') {
  const usage = loadUsage();
  const alerts = findAlerts(cluster);
  const tasks = cluster.Services.reduce((sum, service) => sum + service.Running, 0);
  const title = alerts.length ? `${count(alerts.length, 'problem')} need${alerts.length > 1 ? '' : 's'} attention` : 'No problems found';
  return [
    heading(trouble || title, `${count(cluster.Services.length, 'service')} with ${count(tasks, 'running task')} on ${count(cluster.Nodes.length, 'node')}`,
      deployLink()),
    alertList(cluster, alerts), charts(usage), services(cluster, usage.value), seesCluster() && nodeList(cluster, usage.value),
  ];
}

/** @param {Cluster} cluster @param {Usage} [usage] */
function services(cluster, usage) {
  const filter = use('service filter', { query: '' });
  const query = filter.query.toLowerCase();
  const found = cluster.Services.filter(({ Name, Image }) => `${Name} ${Image}`.toLowerCase().includes(query));
  const rows = [...Map.groupBy(found, (service) => service.Stack)].flatMap(([stack, members]) =>
    [{ ID: `stack ${stack}`, banner: () => banner(stack, members) }, ...members]);
  /** @type {(head: string, index: number, text: (value: number) => string) => Column<Service>} */
  const figure = (head, index, text) => ({
    head, class: 'number wide', cell: ({ ID }) => (usage?.Usage.Services[ID] ? text(usage.Usage.Services[ID][index]) : '–'),
  });
  const figures = [figure('Connections/s', 2, rounded), figure('Cores', 0, rounded), figure('Memory', 1, memory)];
  const columns = [...serviceColumns(), ...(seesCluster() ? figures : [])];
  return panel('Services', filterField('Filter services', filter),
    table('Services', columns, rows, query ? 'No service name or image matches the filter.' : 'No services yet. Deploy a Compose file to get started.'));
}

/** @type {(stack: string, members: Service[]) => Child} */
const banner = (stack, members) => [
  h('span', {}, stack ? h('a.name', { href: href('stacks', stack) }, stack) : h('b', {}, 'Not in a stack'), h('small', {}, count(members.length, 'service'))),
  stack && mayDeploy() && h('span', {},
    h('a.button.quiet', { href: href('stacks', stack, 'files'), 'aria-label': `Edit ${stack}` }, 'Edit'),
    changeButton(rollBackStack(stack), 'quiet'), changeButton(removeStack(stack), 'quiet')),
];
