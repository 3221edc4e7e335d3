// Things that need a person, each with its reason and the one step that helps.

import { changeButton, nodeChanges, rollBack } from './changes.js';
import { h } from './dom.js';
import { ago, href, number, percent } from './format.js';
import { update, use } from './store.js';
import { command, prose } from './widgets.js';

/** @typedef {{ tone: string, title: string, link: string, reason: string, step: () => Child }} Alert */

const PAGE_SIZE = 5;
const DISK_SHARE_MAX = 0.9;
const DISK_FULL = 2;

/** Advice by `types::ConditionCode`. @type {Record<number, string>} */
const ADVICE = {
  1: 'Enable time synchronization on that node.',
  [DISK_FULL]: 'Run `shoal system prune` on that node.',
  3: 'Restart its daemon.',
  4: 'Stop the process that is using the port.',
  5: 'Allow the traffic in the firewall on that node.',
  6: 'Raise `net.netfilter.nf_conntrack_max` on that node.',
  8: 'Run `shoal network check` to test connectivity between nodes.',
};

/** @param {import('./changes.js').Change} change */
const changeStep = (change, look = 'primary') => [command(change.words()), changeButton(change, look)];
/** @type {(label: string, link: string) => Child} */
const linkStep = (label, link) => h('a.button', { href: link }, label);

/** @param {Service} service @param {Reason} reason */
function serviceStep(service, { Code }) {
  // A second rollback would bring the bad version back.
  const isUpdating = service.Update === 'paused' || service.Update === 'updating';
  const isBadDeploy = Code === 'task-failing' && service.Update === 'completed' && service.TemplateChanged;
  if (Code === 'bad-path') return prose(ADVICE[8]);
  if (Code === 'port-taken') return ADVICE[4];
  if (service.HasPrevious && (isUpdating || isBadDeploy)) return changeStep(rollBack(service));
  if (Code === 'task-failing') return linkStep('View logs', href('services', service.Name, 'logs'));
  return linkStep('View details', href('services', service.Name));
}

/** @type {(service: Service) => Alert[]} */
function ofService(service) {
  const { Name, Running, Desired, Reasons, Completed } = service;
  // The service that it waits for has the alert, if any is due.
  const reasons = Reasons.filter((reason) => reason.Code !== 'waits-for-service');
  if (!reasons.length) return [];
  const fails = reasons.some(({ Code }) => Code === 'task-failing' || Code === 'update-paused');
  const state = Completed !== null ? 'is not completing' : `is running ${Running} of ${Desired} tasks`;
  return [{
    tone: fails || !Running ? 'bad' : 'warn', title: `${Name} ${state}`, link: href('services', Name),
    reason: reasons.map((reason) => reason.Message).join('; '), step: () => serviceStep(service, reasons[0]),
  }];
}

/** @type {(cluster: Cluster, node: ClusterNode, host?: HostLoad) => Alert[]} */
function ofNode(cluster, node, host) {
  const link = href('nodes', node.ID);
  /** @type {(tone: string, state: string, reason: string, advice: string) => Alert} */
  const alert = (tone, state, reason, advice) =>
    ({ tone, title: `Node ${node.Name} ${state}`, link, reason, step: () => h('span', {}, prose(advice)) });
  if (node.Certificate === 'Expired') return [alert('bad', 'is locked out', 'Its certificate has expired.', 'Join it to the swarm again.')];
  if (node.State === 'down') {
    const reason = `${node.Message || 'not responding'}, ${ago(cluster.Now - node.Since)}. Start its daemon, or remove the node if the machine is permanently gone.`;
    return [{ ...alert('bad', 'is down', reason, ''), step: () => changeStep(nodeChanges(cluster, node).retire, 'danger') }];
  }
  const alerts = node.Conditions.map(({ Code, Message }) => alert('warn', 'has a problem', Message, ADVICE[Code] ?? 'Check the daemon log on that node.'));
  if (node.Reachable === false) alerts.push(alert('bad', 'is unreachable', 'The leader cannot reach this manager.', 'Check its daemon and its port.'));
  if (host && host.Disk > DISK_SHARE_MAX && !node.Conditions.some(({ Code }) => Code === DISK_FULL)) {
    alerts.push(alert('warn', 'is low on disk space', `${percent(host.Disk)} of its disk is in use.`, ADVICE[DISK_FULL]));
  }
  return alerts;
}

/** The worst first, and nodes before the services that suffer from them. @param {Cluster} cluster @param {Usage} [usage] */
export const findAlerts = (cluster, usage) =>
  [...cluster.Nodes.flatMap((node) => ofNode(cluster, node, usage?.Hosts[node.ID])), ...cluster.Services.flatMap(ofService)]
    .sort((a, b) => Number(b.tone === 'bad') - Number(a.tone === 'bad'));

/** @param {Alert[]} alerts */
export function alertList(alerts) {
  const list = use('alerts', { size: PAGE_SIZE });
  const rest = alerts.length - list.size;
  return alerts.length > 0 && h('ul.panel.alerts', { 'aria-label': 'Problems' },
    alerts.slice(0, list.size).map(({ tone, title, link, reason, step }) =>
      h('li', { key: link, class: tone },
        h('div', {}, h('a.name', { href: link }, title), h('p', {}, reason)), h('div.actions', {}, step()))),
    rest > 0 && h('li', {}, h('button', { onclick: () => update(list, { size: list.size + 4 * PAGE_SIZE }) }, `Show more (${number(rest)})`)));
}
