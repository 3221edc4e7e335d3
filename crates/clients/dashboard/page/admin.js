// Tokens, sessions and alerts, which only administrators manage.

import { session } from './api.js';
import { changeButton, creation, simple } from './changes.js';
import { h } from './dom.js';
import { ago, count, exactDuration, localTimes, memory, moment } from './format.js';
import { DURATION, OBJECT_NAME, checkbox, choice, field, option, repeated } from './forms.js';
import { load } from './store.js';
import { table } from './table.js';
import { command, heading, loaded, panel, tabBar, tag } from './widgets.js';

const ROLES = { view: 'view: read state and logs', deploy: 'deploy: change its own stacks', admin: 'admin: full control of all nodes' };
const FORMATS = { json: 'JSON', slack: 'Slack', discord: 'Discord', ntfy: 'ntfy', heartbeat: 'Heartbeat for an outside monitor' };

function createToken() {
  const form = { name: '', role: 'view', stacks: '', hosts: '', expires: '90d', tasks: '', memory: '', cpu: '', userns: false };
  const limits = () =>
    [...repeated('--http', form.hosts), ...option('--max-tasks', form.tasks), ...option('--max-memory', form.memory), ...option('--max-cpu', form.cpu),
      ...option('--require-userns', form.userns)];
  return creation('token', {
    result: 'Copy the token now. It cannot be shown again.', copies: /^\S+$/m,
    words: () => [
      'token', 'create', form.name || 'NAME', '--role', form.role, ...option('--expires', form.expires),
      ...(form.role === 'admin' ? [] : repeated('--stack', form.stacks)), ...(form.role === 'deploy' ? limits() : []),
    ],
    effect: () => [
      h('div.columns', {}, field('Name', form, 'name', OBJECT_NAME), field('Expires after', form, 'expires', { ...DURATION, required: true })),
      choice('Role', form, 'role', ROLES),
      form.role !== 'admin' && field('Stacks', form, 'stacks', { required: form.role === 'deploy', hint: 'Names or patterns, such as `shop, pr-*`.' }),
      form.role === 'deploy' && [
        field('Host names', form, 'hosts', { placeholder: 'any' }),
        h('div.columns', {}, field('Max. tasks', form, 'tasks'), field('Max. memory', form, 'memory'), field('Max. CPUs', form, 'cpu')),
        checkbox('Require user namespaces', form, 'userns'),
      ],
    ],
  });
}

function createAlert() {
  const form = { name: '', url: '', format: 'json', period: '30s' };
  const isHeartbeat = () => form.format === 'heartbeat';
  return creation('alert', {
    inputs: () => ({ input: form.url }),
    words: () => ['alert', 'add', form.name || 'NAME', '--url', '-', ...(isHeartbeat() ? ['--heartbeat'] : ['--format', form.format, '--after']), form.period],
    effect: () => [
      field('Name', form, 'name', OBJECT_NAME),
      field('Webhook URL', form, 'url', { type: 'url', required: true, hint: "It is stored like a secret, and isn't shown again." }),
      h('div.columns', {}, choice('Format', form, 'format', FORMATS), field(isHeartbeat() ? 'Interval' : 'Send problems after', form, 'period', { ...DURATION, required: true })),
    ],
  });
}

/** @param {Token} token */
const scope = ({ Stacks, Hosts, Quota }) => [
  Stacks.join(', ') || 'all stacks', Hosts.join(', '), Quota?.Tasks && count(Quota.Tasks, 'task'),
  Quota?.MemoryBytes && memory(Quota.MemoryBytes), Quota?.CpuNanos && count(Quota.CpuNanos / 1e9, 'CPU'), Quota?.RequiresUserns && 'user namespaces',
].filter(Boolean).join(' · ');

/** @type {Column<Token>[]} */
const TOKENS = [
  { head: 'Name', cell: ({ Name }) => h('span.name', {}, Name) },
  { head: 'Role', class: 'narrow', cell: ({ Role }) => tag(Role, Role === 'admin' ? 'warn' : '') },
  { head: 'Scope', class: 'text', cell: scope },
  { head: 'Expires', class: 'soft wide', cell: ({ ExpiresAt }) => (Date.parse(ExpiresAt) < Date.now() ? tag('expired', 'bad') : localTimes(ExpiresAt)) },
  { head: 'Actions', class: 'number', cell: ({ Name }) => changeButton(simple('Remove', Name, ['token', 'rm', Name],
    `Everyone who uses this token will lose access.${Name === session.name ? ' That includes you: this page will sign you out.' : ''}`, 'was removed'), 'quiet') },
];

/** @type {Column<SignInSession>[]} */
const SESSIONS = [
  { head: 'Name', cell: ({ Name }) => Name },
  { head: 'Rules', class: 'text', cell: ({ Rules }) => Rules.join(', ') },
  { head: 'Expires', class: 'soft wide', cell: ({ Expires }) => moment(Expires) },
  { head: 'Actions', class: 'number', cell: ({ Person }) =>
    changeButton(simple('Sign out', Person, ['auth', 'session', 'end', Person], 'All of their sessions will end. They can sign in again while a rule admits them.', 'is signed out'), 'quiet') },
];

/** @param {Webhook} alert */
function delivery({ Error, LastSentAgeMs }) {
  if (Error) return [tag('failed', 'bad'), ' ', Error];
  return LastSentAgeMs === null ? 'nothing sent yet' : ago(LastSentAgeMs);
}

/** @type {Column<Webhook>[]} */
const ALERTS = [
  { head: 'Name', cell: ({ Name }) => h('span.name', {}, Name) },
  { head: 'Format', class: 'narrow', cell: ({ Format }) => Format },
  { head: 'Webhook', class: 'soft wide', cell: ({ Origin }) => Origin },
  { head: 'Delay or interval', class: 'wide', cell: ({ PeriodMs }) => exactDuration(PeriodMs) },
  { head: 'Waiting', class: 'number wide', cell: ({ Queued }) => Queued },
  { head: 'Last delivery', class: 'text', cell: delivery },
  { head: 'Actions', class: 'number', cell: ({ Name }) => [
    changeButton(simple('Test', Name, ['alert', 'test', Name], 'The webhook will get a test message.', 'accepted the test message'), 'quiet'),
    changeButton(simple('Remove', Name, ['alert', 'rm', Name], 'The webhook will get no more messages.', 'was removed'), 'quiet'),
  ] },
];

/** @type {(title: string, kind: string, columns: Column<any>[], empty: string, parent?: string[]) => Child} */
const list = (title, kind, columns, empty, parent = []) => panel(title, command([...parent, kind, 'ls']),
  loaded(load(`/shoal/${kind}s`), (/** @type {Named[]} */ all) => table(title, columns, all.map((one) => ({ ...one, ID: one.Name })), empty)));

/** @param {Cluster} _ */
export const admin = (_, tab = 'tokens') => [
  heading('Administration', 'Who can use the cluster, and who is notified of its problems.', changeButton(tab === 'alerts' ? createAlert() : createToken())),
  tabBar('Administration', ['admin'], [['tokens', 'Tokens'], ['sessions', 'Sessions'], ['alerts', 'Alerts']], tab),
  tab === 'alerts'
    ? list('Alerts', 'alert', ALERTS, 'No alerts. Create one to send problems to a chat or a webhook.')
    : tab === 'sessions'
    ? list('Sessions', 'session', SESSIONS, 'Nobody has signed in through a provider.', ['auth'])
    : list('Tokens', 'token', TOKENS, 'No tokens. Create one for each colleague and each pipeline.'),
];
