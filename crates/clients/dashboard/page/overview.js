// The first screen: the cluster's problems and stacks, and then its usage and nodes.

import { alertList, findAlerts } from './alerts.js';
import { charts, loadUsage } from './charts.js';
import { h } from './dom.js';
import { count } from './format.js';
import { nodeList } from './nodes.js';
import { mayDeploy, seesCluster } from './roles.js';
import { serviceTable } from './service-table.js';
import { findStacks, loadRecords, stackTable } from './stacks.js';
import { use } from './store.js';
import { filterField, heading, panel } from './widgets.js';

const NO_MATCH = 'No name or image matches the filter.';

export const deployLink = () =>
  mayDeploy() && h('a.button', { href: '#/deploy' }, 'Deploy a Compose file');

/** @param {Cluster} cluster @param {Usage} [usage] */
function workloads(cluster, usage) {
  const filter = use('stack filter', { query: '' });
  const query = filter.query.toLowerCase();
  /** @param {Service} service */
  const matches = ({ Name, Image }) => `${Name} ${Image}`.toLowerCase().includes(query);

  const stacks = findStacks(cluster, loadRecords().value)
    .filter(({ Name, services }) => Name.toLowerCase().includes(query) || services.some(matches));
  const others = cluster.Services.filter(({ Stack }) => !Stack);
  const empty = query ? NO_MATCH : 'No stacks yet. Deploy a Compose file to get started.';
  return [
    panel('Stacks', filterField('Filter by name or image', filter),
      stackTable(stacks, usage, empty)),
    others.length > 0 && panel('Services without a stack', null,
      serviceTable(others.filter(matches), usage, NO_MATCH)),
  ];
}

/** @param {Cluster} cluster */
export function overview(cluster, trouble = '') {
  const { Services, Nodes } = cluster;
  const usage = loadUsage();
  const alerts = findAlerts(cluster);
  const tasks = count(Services.reduce((sum, service) => sum + service.Running, 0), 'running task');
  const title = alerts.length
    ? `${count(alerts.length, 'problem')} need${alerts.length > 1 ? '' : 's'} attention`
    : 'No problems found';
  const nodes = count(Nodes.length, 'node');
  const size = `${count(Services.length, 'service')} with ${tasks} on ${nodes}`;
  return [
    heading(trouble || title, size, deployLink()),
    alertList(cluster, alerts),
    workloads(cluster, usage.value),
    charts(usage),
    seesCluster() && nodeList(cluster, usage.value),
  ];
}
