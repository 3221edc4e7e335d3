// One service.

import { changeButton, promote, remove, restart, rollBack, runJob, scale, start } from './changes.js';
import { charts, loadUsage } from './charts.js';
import { explanation } from './diagnosis.js';
import { h } from './dom.js';
import { eventTable } from './events.js';
import { href } from './format.js';
import { serviceLogs } from './logs.js';
import { mayChange, seesCluster } from './roles.js';
import { loadSites } from './sites.js';
import { lastChange, settings } from './spec.js';
import { taskPanel } from './tasks.js';
import { versions } from './versions.js';
import { command, heading, lazy, panel, school, serviceState, tabBar } from './widgets.js';

const editorModule = () => import('./edit-service.js');
const shellModule = () => import('./shell.js');

/** @param {Cluster} cluster @param {string} name */
export function serviceScreen(cluster, name, tab = 'tasks', task = '') {
  const service = cluster.Services.find((one) => one.Name === name);
  if (!service) return heading('No such service', `${name} may have been removed.`);
  const scope = `service=${service.ID}`;
  const isPlain = !service.HasProblem && !service.Reasons.length && !service.Stopped && service.Running === service.Desired && /^$|completed$/.test(service.Update);
  const isOwn = (/** @type {ClusterEvent} */ { Type, Actor }) =>
    Actor.ID === service.ID || (Type === 'task' && Actor.Attributes.name.startsWith(`${name}.`));
  /** @type {[string, string, () => Child, isAllowed?: boolean][]} */
  const all = [
    ['tasks', 'Tasks', () => [(!isPlain || service.HasDelivery) && explanation(cluster, 'service', service), taskPanel(cluster, scope), charts(loadUsage(scope))]],
    ['logs', 'Logs', () => serviceLogs(service, task)],
    ['shell', 'Shell', () => lazy(shellModule, ({ shell }) => shell(cluster, service, task)), mayChange(service.Stack)],
    ['events', 'Events', () => panel('Events', command(['events', '--filter', `service=${name}`]), eventTable(isOwn)), seesCluster()],
    ['versions', 'Versions', () => versions(cluster, service), mayChange(service.Stack)],
    ['change', 'Last deploy', () => panel('Changes in the last deploy', null, lastChange(service))],
    ['settings', 'Settings', () => settings(service)],
    ['edit', 'Edit', () => lazy(editorModule, ({ editService }) => editService(service)), mayChange(service.Stack)],
  ];
  const stack = service.Stack && ['stack ', h('a', { href: href('stacks', service.Stack) }, service.Stack)];
  const links = [stack, loadSites()([service], Infinity)].map((link) => link && [' · ', link]);
  const tabs = all.filter(([, , , isAllowed = true]) => isAllowed);
  const current = tabs.find(([id]) => id === tab) ?? tabs[0];
  return [
    heading(name, [serviceState(service), ' ', school(service), ` ${service.Mode} · ${service.Image}`, links],
      service.Replicas !== null && changeButton(scale(service)),
      changeButton(service.Stopped ? start(service) : service.Completed === null ? restart(service) : runJob(service)),
      service.AwaitsPromotion && changeButton(promote(service)),
      service.HasPrevious && changeButton(rollBack(service)),
      changeButton(remove('service', name, '#/'), 'danger')),
    tabBar('Service', ['services', name], tabs, current[0]),
    current[2](),
  ];
}
