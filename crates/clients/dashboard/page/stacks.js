// Stacks, and one stack with its services and files.

import { alertList, findAlerts } from './alerts.js';
import { changeButton, removeStack, rollBackStack } from './changes.js';
import { h } from './dom.js';
import { stackFiles } from './edit-stack.js';
import { byName, count, href, localTimes } from './format.js';
import { gitPanel, gitSummary, syncButton } from './git.js';
import { deployLink, serviceColumns } from './overview.js';
import { mayDeploy } from './roles.js';
import { load } from './store.js';
import { table } from './table.js';
import { command, heading, note, panel, staleWarning, tabBar, tag } from './widgets.js';

/** A stack that Docker's CLI deployed has no record. @typedef {Named & Partial<Stack> & { services: Service[] }} Row */

/** @type {(cluster: Cluster, records: Stack[]) => Row[]} */
function rows(cluster, records) {
  const members = Map.groupBy(cluster.Services, ({ Stack }) => Stack);
  const known = new Map(records.map((record) => [record.Name, record]));
  const names = [...new Set([...members.keys(), ...known.keys()])].filter(Boolean);
  return names.map((Name) => ({ ...known.get(Name), ID: Name, Name, services: members.get(Name) ?? [] })).sort(byName);
}

/** @param {Row} stack */
function state({ services }) {
  if (services.some(({ HasProblem, Reasons }) => HasProblem || Reasons.length)) return tag('impaired', 'warn');
  if (services.some(({ Update, Phase }) => Phase || /^(updating|rollback_started)$/.test(Update))) return tag('updating', 'warn');
  if (services.some(({ Completed, Running, Desired }) => Completed === null && Running < Desired)) return tag('starting', 'warn');
  return services.some(({ Running }) => Running) ? tag('running') : tag('no tasks', 'idle');
}

/** @param {Row} stack */
function expiry({ Expires, RemovesVolumes }) {
  if (Expires === 'paused') return 'expiry is paused';
  if (Expires === 'removing') return 'expired, being removed';
  return Expires && `expires ${localTimes(Expires)}${RemovesVolumes ? ', with its volumes' : ''}`;
}

/** @type {Column<Row>[]} */
const COLUMNS = [
  { head: 'Stack', cell: ({ Name }) => h('a.name', { href: href('stacks', Name) }, Name) },
  { head: 'State', class: 'narrow', cell: state },
  { head: 'Services', class: 'number wide', cell: ({ services }) => services.length },
  { head: 'Source', cell: ({ Git, HasSource }) => (Git ? gitSummary(Git) : HasSource ? 'stored files' : 'not stored') },
  { head: 'Expiry', class: 'text soft', cell: expiry },
];

/** @param {Cluster} cluster @param {Row} stack @param {string} tab */
function stackScreen(cluster, stack, tab) {
  const { Name, Git, HasSource, services } = stack;
  const ids = new Set(services.map(({ ID }) => ID));
  const Problems = cluster.Problems.filter((one) => ids.has(one.ObjectID) || (one.ObjectType === 'stack' && one.Object === Name));
  const files = () => (HasSource ? stackFiles(Name, Boolean(Git))
    : !Git && panel('Files', deployLink(), note('No files are stored for this stack. Deploy its Compose file with Shoal once, and you can edit it here.')));
  return [
    heading(Name, [state(stack), ` ${count(services.length, 'service')}`, stack.Expires && ` · ${expiry(stack)}`],
      Git && syncButton(Name), changeButton(rollBackStack(Name)), changeButton({ ...removeStack(Name), next: '#/stacks' }, 'danger')),
    mayDeploy() && tabBar('Stack', ['stacks', Name], [['services', 'Services'], ['files', 'Files']], tab),
    tab === 'files' && mayDeploy() ? [Git && h('p.soft', {}, 'This stack follows Git. To change its files, push a commit.'), files()] : [
      alertList(cluster, findAlerts({ ...cluster, Problems })), Git && gitPanel(Name, Git),
      panel('Services', command(['stack', 'services', Name]), table('Services', serviceColumns(), services, 'This stack has no services.')),
    ],
  ];
}

/** @param {Cluster} cluster */
export function stacks(cluster, name = '', tab = 'services') {
  /** @type {Remote<Stack[]>} */
  const records = load('/shoal/stacks');
  if (!records.value && !records.error) return h('p.note', { 'aria-busy': 'true' }, 'Loading…');

  const all = rows(cluster, records.value ?? []);
  const stack = all.find(({ Name }) => Name === name);
  if (name && !stack) return heading('No such stack', `${name} may have been removed.`);
  return [staleWarning(records), stack ? stackScreen(cluster, stack, tab) : [
    heading('Stacks', command(['stack', 'ls']), deployLink()),
    h('div.panel', {}, table('Stacks', COLUMNS, all, 'No stacks yet.')),
  ]];
}
