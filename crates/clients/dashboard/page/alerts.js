// The cluster's problems, as `shoal status` lists them, each with the step that helps.

import { changeButton, rollBack, runJob } from './changes.js';
import { h } from './dom.js';
import { href, localTimes, number } from './format.js';
import { isAdmin, mayDeploy, seesCluster } from './roles.js';
import { update, use } from './store.js';
import { command, prose } from './widgets.js';

const PAGE_SIZE = 5;
/** Problems that leave everything running. */
const WARNINGS = new Set([
  'manager-behind',
  'update-rolled-back', 'disk-nearly-full', 'node-unhealthy', 'standby-stale', 'backup-overdue', 'backup-at-risk', 'certificate-expiring', 'alert-undelivered',
  'tag-check-failed', 'token-expiring', 'expiry-overdue', 'sync-failed',
  'import-unfinished', 'maintenance-unfinished', 'secret-unavailable',
]);

/** @param {import('./changes.js').Change} change */
const changeStep = (change) => mayDeploy() && [command(change.words()), changeButton(change, 'primary')];
/** @type {(label: string, link: string) => Child} */
const linkStep = (label, link) => h('a.button', { href: link }, label);

/** @param {Problem} problem */
function linkOf({ ObjectType, Object, ObjectID }) {
  if (ObjectType === 'service') return href('services', Object);
  if (ObjectType === 'stack') return href('stacks', Object);
  if (ObjectType === 'certificate') return href('web');
  if (isAdmin() && ['token', 'alert'].includes(ObjectType)) return href('admin', `${ObjectType}s`);
  if (!seesCluster()) return href('stacks');
  if (ObjectType === 'node') return href('nodes', ObjectID);
  return href(ObjectType === 'volume' ? 'volumes' : 'nodes');
}

/** @type {(cluster: Cluster, problem: Problem) => Child} */
function step(cluster, problem) {
  const service = cluster.Services.find(({ ID }) => ID === problem.ObjectID);
  if (!service) return problem.ObjectType === 'node' && linkStep('View details', linkOf(problem));
  const isFailing = service.Reasons.some(({ Code }) => Code === 'task-failing');
  // A second rollback would bring the bad version back.
  const isBadDeploy = service.Update === 'paused' || (isFailing && /^(updating|completed)$/.test(service.Update) && service.TemplateChanged);
  if (service.HasPrevious && isBadDeploy && !service.PreviousFailed) return changeStep(rollBack(service));
  if (problem.Kind === 'update-rolled-back' || (isBadDeploy && service.PreviousFailed)) return linkStep('View versions', href('services', service.Name, 'versions'));
  const logs = linkStep('View logs', href('services', service.Name, 'logs'));
  if (problem.Kind === 'job-failed') return [logs, changeButton(runJob(service))];
  return isFailing && service.HasFailedRun ? logs : linkStep('View details', linkOf(problem));
}

/** Problems with one cause are one entry, as they are one alert. @param {Cluster} cluster */
export const findAlerts = (cluster) => [...Map.groupBy(cluster.Problems, (problem) => problem.Cause).values()];

/** @param {Problem} problem */
const isPause = ({ Kind }) => Kind === 'update-paused';

/** @param {string} text */
const sentence = (text) => localTimes(text[0].toUpperCase() + text.slice(1));

/** @param {Cluster} cluster @param {Problem[][]} alerts */
export function alertList(cluster, alerts) {
  const list = use('alerts', { size: PAGE_SIZE });
  const rest = alerts.length - list.size;
  /** @param {Problem[]} problems */
  function entry(problems) {
    // A paused update is only the consequence, so the failure behind it makes the better title.
    const [first, ...others] = problems.toSorted((a, b) => Number(isPause(a)) - Number(isPause(b)));
    const [title, ...details] = first.Message.split(': ');
    return h('li', { key: first.Cause, class: WARNINGS.has(first.Kind) ? 'warn' : 'bad' },
      h('div', {},
        h('a.name', { href: linkOf(first) }, sentence(title)),
        h('p', {}, details.length > 0 ? localTimes(details.join(': ')) : prose(sentence(first.Hint))),
        others.slice(0, PAGE_SIZE).map((other) => h('p', {}, isPause(other) ? `The rollout of ${other.Object} is paused.` : sentence(other.Message))),
        others.length > PAGE_SIZE && h('p', {}, `And ${number(others.length - PAGE_SIZE)} more.`)),
      h('div.actions', {}, step(cluster, first) || (details.length > 0 && h('span', {}, prose(sentence(first.Hint))))));
  }
  return alerts.length > 0 && h('ul.panel.alerts', { 'aria-label': 'Problems' },
    alerts.slice(0, list.size).map(entry),
    rest > 0 && h('li', {}, h('button', { onclick: () => update(list, { size: list.size + 4 * PAGE_SIZE }) }, `Show more (${number(rest)})`)));
}
