// One service.

import { changeButton, promote, remove, restart, rollBack, runJob, scale, start } from './changes.js';
import { charts, loadUsage } from './charts.js';
import { h } from './dom.js';
import { eventTable } from './events.js';
import { href } from './format.js';
import { logs } from './logs.js';
import { shell } from './shell.js';
import { lastChange, settings } from './spec.js';
import { explanation, taskPanel } from './tasks.js';
import { versions } from './versions.js';
import { command, heading, panel, school, serviceState } from './widgets.js';

/** @param {Cluster} cluster @param {string} name */
export function serviceScreen(cluster, name, tab = 'tasks', task = '') {
  const service = cluster.Services.find((one) => one.Name === name);
  if (!service) return heading('No such service', `${name} may have been removed.`);
  const scope = `service=${service.ID}`;
  const isPlain = !service.Reasons.length && !service.Stopped && service.Running === service.Desired && /^$|completed$/.test(service.Update);
  const isOwn = (/** @type {ClusterEvent} */ { Type, Actor }) =>
    Actor.ID === service.ID || (Type === 'task' && Actor.Attributes.name.startsWith(`${name}.`));
  /** @type {[string, string, () => Child][]} */
  const tabs = [
    ['tasks', 'Tasks', () => [(!isPlain || service.HasDelivery) && explanation('service', service), taskPanel(cluster, scope), charts(loadUsage(scope))]],
    ['logs', 'Logs', () => logs(service, task)],
    ['shell', 'Shell', () => shell(service, task)],
    ['events', 'Events', () => panel('Events', command(['events', '--filter', `service=${name}`]), eventTable(isOwn))],
    ['versions', 'Versions', () => versions(cluster, service)],
    ['change', 'Last deploy', () => panel('Changes in the last deploy', null, lastChange(service))],
    ['settings', 'Settings', () => panel('Settings', command(['service', 'inspect', name]), settings(service))],
  ];
  const current = tabs.find(([id]) => id === tab) ?? tabs[0];
  return [
    heading(name, [serviceState(service), ' ', school(service), ` ${service.Mode} · ${service.Image}`],
      service.Replicas !== null && changeButton(scale(service)),
      changeButton(service.Stopped ? start(service) : service.Completed === null ? restart(service) : runJob(service)),
      service.AwaitsPromotion && changeButton(promote(service)),
      service.HasPrevious && changeButton(rollBack(service)),
      changeButton(remove('service', name, 'Its tasks will stop, and their logs and its version history will be deleted. Named volumes are kept.', '#/'), 'danger')),
    h('nav.tabs', { 'aria-label': 'Service' }, tabs.map(([id, label]) =>
      h('a', { href: href('services', name, id), 'aria-current': id === current[0] && 'page' }, label))),
    current[2](),
  ];
}
