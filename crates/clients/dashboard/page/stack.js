// The dashboard's main screen: one stack with its services, sites, logs, history and files.

import { changeButton, remove, syncStack } from './changes.js';
import { loadUsage } from './charts.js';
import { explanation } from './diagnosis.js';
import { h } from './dom.js';
import { leftoverEdits, stackFiles } from './edit-stack.js';
import { count } from './format.js';
import { gitPanel } from './git.js';
import { stackHistory } from './history.js';
import { stackLogs } from './logs.js';
import { deployLink } from './overview.js';
import { mayChange } from './roles.js';
import { rollBackStack } from './rollback.js';
import { serviceTable } from './service-table.js';
import { loadSites } from './sites.js';
import { expiry, findStacks, loadRecords, stackState } from './stacks.js';
import { command, heading, loaded, note, panel, staleWarning, tabBar } from './widgets.js';

const SITES_MAX = 8;
const NO_SERVICES = 'This stack has no services.';

/** @type {(cluster: Cluster, stack: StackRow) => Child} */
const servicesTab = (cluster, stack) => [
  stack.health === 'unhealthy' && explanation(cluster, 'stack', stack),
  stack.Git && gitPanel(stack.Name, stack.Git),
  panel('Services', command(['stack', 'services', stack.Name]),
    serviceTable(stack.services, loadUsage().value, NO_SERVICES)),
];

/** @param {StackRow} stack */
function filesTab({ Name, Git, HasSource }) {
  if (Git) {
    const advice = h('p.soft', {}, 'This stack follows Git. To change its files, push a commit.');
    return [advice, HasSource && stackFiles(Name, true)];
  }
  if (HasSource) return stackFiles(Name, false);

  return panel('Files', deployLink(), note('No files are stored for this stack. '
    + 'Deploy its Compose file with Shoal once, and you can edit it here.'));
}

/** @param {StackRow} stack */
function stackHeading(stack) {
  const { Name, Git, services } = stack;
  const sites = loadSites()(services, SITES_MAX);
  const facts = [count(services.length, 'service'), sites, expiry(stack)];
  return heading(Name,
    [stackState(stack), facts.filter(Boolean).map((fact, index) => [index ? ' · ' : ' ', fact])],
    Git && changeButton(syncStack(Name)),
    changeButton(rollBackStack(Name)),
    changeButton(remove('stack', Name, '#/'), 'danger'));
}

/** @type {(cluster: Cluster, name: string, tab?: string) => Child} */
export function stackScreen(cluster, name, tab) {
  const records = loadRecords();
  if (!records.value && !records.error) return loaded(records, () => null);
  const stack = findStacks(cluster, records.value).find(({ Name }) => Name === name);
  if (!stack) return [heading('No such stack', `${name} may have been removed.`), leftoverEdits(name)];

  /** @type {[id: string, label: string, view: () => Child, isAllowed: boolean][]} */
  const all = [
    ['services', 'Services', () => servicesTab(cluster, stack), true],
    ['logs', 'Logs', () => (stack.services.length ? stackLogs(stack) : note(NO_SERVICES)), true],
    ['history', 'History', () => stackHistory(cluster, name), true],
    ['files', 'Files', () => filesTab(stack), mayChange(name)],
  ];
  const tabs = all.filter(([, , , isAllowed]) => isAllowed);
  const [current, , view] = tabs.find(([id]) => id === tab) ?? tabs[0];
  return [
    staleWarning(records),
    stackHeading(stack),
    tabBar('Stack', ['stacks', name], tabs, current),
    view(),
  ];
}
