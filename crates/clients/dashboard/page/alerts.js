// The cluster's problems, as `shoal status` lists them.

import { diagnosisView } from './diagnosis.js';
import { h } from './dom.js';
import { href, number } from './format.js';
import { isAdmin, seesCluster } from './roles.js';
import { update, use } from './store.js';

const PAGE_SIZE = 5;
/** Problems that leave everything running. */
const WARNINGS = new Set([
  'manager-behind',
  'update-rolled-back', 'disk-nearly-full', 'node-unhealthy', 'standby-stale', 'backup-overdue', 'backup-at-risk', 'tied-to-node', 'certificate-expiring', 'alert-undelivered',
  'tag-check-failed', 'token-expiring', 'sign-in-failing', 'expiry-overdue', 'sync-failed', 'deploy-failed',
  'unknown-tasks', 'import-unfinished', 'maintenance-unfinished', 'secret-unavailable', 'firewall-bypassed',
]);

/** @param {Cluster} cluster @param {Problem} problem */
function linkOf(cluster, { ObjectType, Object, ObjectID }) {
  const stack = cluster.Services.find(({ ID }) => ID === ObjectID)?.Stack;
  if (ObjectType === 'service') return stack ? href('stacks', stack) : href('services', Object);
  if (ObjectType === 'stack') return href('stacks', Object);
  if (ObjectType === 'certificate') return href('web');
  if (['token', 'alert'].includes(ObjectType)) return isAdmin() ? href('admin', `${ObjectType}s`) : undefined;
  if (!seesCluster()) return href('');
  if (ObjectType === 'node') return href('nodes', ObjectID);
  return href(ObjectType === 'volume' ? 'volumes' : 'nodes');
}

/** Problems with one cause are one entry, as they are one alert. @param {Cluster} cluster */
export const findAlerts = (cluster) => [...Map.groupBy(cluster.Problems, (problem) => problem.Cause).values()];

/** @type {(cluster: Cluster, problems: Problem[]) => VNode} */
function entry(cluster, problems) {
  const first = problems.find(({ Diagnosis }) => Diagnosis) ?? problems[0];
  const { Kind, Message, Hint, Diagnosis, Cause } = first;
  // Only a service's problem has a diagnosis.
  const diagnosis = Diagnosis
    ?? { Cause: Message, Evidence: [], NextStep: { Text: Hint, Command: [] } };

  // A diagnosis covers all problems of its own object.
  const others = problems
    .filter((it) => (Diagnosis ? it.ObjectID !== first.ObjectID : it !== first));
  const Evidence = [...diagnosis.Evidence, ...others.slice(0, PAGE_SIZE).map((it) => it.Message)];
  if (others.length > PAGE_SIZE) Evidence.push(`and ${number(others.length - PAGE_SIZE)} more`);

  return h('li', { key: Cause, class: WARNINGS.has(Kind) ? 'warn' : 'bad' },
    diagnosisView(cluster, { ...diagnosis, Evidence }, linkOf(cluster, first)));
}

/** @param {Cluster} cluster @param {Problem[][]} alerts */
export function alertList(cluster, alerts) {
  const list = use('alerts', { size: PAGE_SIZE });
  const rest = alerts.length - list.size;
  const onclick = () => update(list, { size: list.size + 4 * PAGE_SIZE });
  return alerts.length > 0 && h('ul.panel.entries', { 'aria-label': 'Problems' },
    alerts.slice(0, list.size).map((problems) => entry(cluster, problems)),
    rest > 0 && h('li', {}, h('button', { onclick }, `Show more (${number(rest)})`)));
}
