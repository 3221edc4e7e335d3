// Small parts that several screens share.

import { session } from './api.js';
import { h } from './dom.js';
import { ago, href, moment, number, quoted } from './format.js';
import { seesCluster } from './roles.js';
import { staleAge, update } from './store.js';

/** @type {(title: string, note: Child, ...actions: Child[]) => VNode} */
export const heading = (title, note, ...actions) =>
  h('div.heading', {}, h('div', {}, h('h1', {}, title), h('p.soft', {}, note)), h('div.actions', {}, actions));

/** @type {(title: string, tools: Child, ...content: Child[]) => VNode} */
export const panel = (title, tools, ...content) =>
  h('section.panel', { key: title }, h('div.bar', {}, h('h2', {}, title), tools), content);

/** @type {(text: string, tone?: string) => VNode} */
export const tag = (text, tone) => h('span.tag', { class: tone }, text);
/** @param {Child} text */
export const note = (text) => h('p.note', {}, text);
/** @param {string | undefined | false} text */
export const warning = (text) => text && h('p.warning', { role: 'alert' }, prose(text));
/** @param {string[] | undefined} nodes */
export const withoutNodes = (nodes) =>
  nodes?.[0] && note(`Not included: node ${nodes[0]}${nodes.length > 1 ? `, and ${nodes.length - 1} more` : ''}.`);

/** The daemon puts commands in backticks. @param {string} text */
export const prose = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', {}, part) : part));

/** Says how old an answer is, unless it is current. @param {Remote<unknown>} remote */
export function staleWarning(remote) {
  const age = staleAge(remote);
  if (age === undefined) return warning(remote.error);
  return warning(`This is the last known state, from ${ago(age).toLowerCase()}: ${remote.error ?? 'waiting for the cluster to respond'}`);
}

/** @type {<T>(remote: Remote<T>, view: (value: T) => Child) => Child} */
export const loaded = (remote, view) =>
  [staleWarning(remote), remote.value !== undefined ? view(remote.value) : !remote.error && h('p.note', { 'aria-busy': 'true' }, 'Loading…')];

/** @type {Map<() => Promise<unknown>, Remote<any>>} */
const modules = new Map();

/** Imports a module when it is first shown. `source` must be the same function on every draw.
 * @type {<T>(source: () => Promise<T>, view: (module: T) => Child) => Child} */
export function lazy(source, view) {
  const remote = modules.get(source) ?? {};
  if (!modules.has(source)) {
    modules.set(source, remote);
    source().then((value) => update(remote, { value }), () => update(remote, { error: 'Cannot load this screen. Shoal may have been upgraded: reload the page.' }));
  }
  return loaded(remote, view);
}

/** @type {(label: string, path: string[], tabs: [string, string, ...unknown[]][], current: string) => VNode} */
export const tabBar = (label, path, tabs, current) =>
  h('nav.tabs', { 'aria-label': label }, tabs.map(([id, text]) => h('a', { href: href(...path, id), 'aria-current': id === current && 'page' }, text)));

/** @type {Record<string, string>} */
const PLAN_TONES = { '+': 'ok', '-': 'bad', '~': 'warn' };
/** The output of `stack diff` or `--dry-run`. @param {string} output */
export const planView = (output) => h('pre', {}, output.trimEnd().split('\n').map((line) =>
  h('div', { class: line.startsWith('WARNING') ? 'warn' : PLAN_TONES[line[0]] }, line)));

/** @param {string[]} words */
export const commandLine = (words) => `${session.prefix} ${words.map(quoted).join(' ')}`;
/** @param {string[]} words */
export const command = (words) => h('code.command', {}, commandLine(words));

/** Props that tie a field to `state[name]`. @type {<T extends object>(state: T, name: keyof T, property?: 'value' | 'checked') => object} */
export const bound = (state, name, property = 'value') => {
  const oninput = (/** @type {any} */ event) => update(state, /** @type {any} */ ({ [name]: event.target[property] }));
  return { [property]: state[name] ?? (property === 'value' && ''), oninput };
};

/** @type {(label: string, state: { query: string }) => VNode} */
export const filterField = (label, state) =>
  h('input', { type: 'search', placeholder: label, 'aria-label': label, ...bound(state, 'query') });

/** @param {[string, Child][]} rows */
export const pairs = (rows) => h('dl', {}, rows.map(([name, value]) => value && [h('dt', {}, name), h('dd', {}, value)]));

/** @param {string[]} names */
export const serviceLinks = (names) => [
  names.slice(0, 3).map((name, index) => [index > 0 && ', ', h('a', { href: href('services', name) }, name)]),
  names.length > 3 && ` +${names.length - 3}`,
];

/** @type {(cluster: Cluster, id: string | null) => Child} */
export function nodeLink(cluster, id) {
  const node = cluster.Nodes.find((one) => one.ID === id);
  return node && (seesCluster() ? h('a', { href: href('nodes', node.ID) }, node.Name) : node.Name);
}

/** A fish for each task: green swims, grey waits, red is upside down.
 * @param {Pick<Service, 'Running' | 'Desired' | 'Completed' | 'Reasons' | 'LastRun' | 'NextRun'>} service */
export function school({ Running, Desired, Completed, Reasons, LastRun, NextRun }) {
  if (NextRun && !Running) return [h('span.part', {}, `${LastRun ? `last run ${moment(LastRun)}` : 'not run yet'},`), ' ', h('span.part', {}, `next ${moment(NextRun)}`)];
  if (Completed !== null) return h('span.part', {}, `${Running} running, ${Completed} done`);
  const absent = Math.max(Desired - Running, 0);
  const failing = Math.min(Reasons.reduce((sum, { Code, Count }) => sum + (Code === 'task-failing' ? Count : 0), 0), absent);
  const scale = Math.min(1, 6 / (Running + absent));
  const groups = Object.entries({ ok: Running, idle: absent - failing, bad: failing }).map(
    ([tone, amount]) => amount > 0 && h('span.fish', { class: tone, style: { width: `${Math.ceil(amount * scale) * 20}px` } }),
  );
  return h('span.part', {}, h('span.tally', {}, `${number(Running)}/${number(Desired)}`), h('span.wide', {}, groups));
}

/** @param {Service} service */
export function serviceState({ Stopped, Reasons, Update, Running, Desired, Completed, HasProblem, Phase, Asleep, Progress }) {
  if (Stopped) return tag('stopped', 'idle');
  if (Asleep) return tag('asleep', 'idle');
  if (Reasons.some((reason) => reason.Code === 'task-failing')) return tag('failing', 'bad');
  if (Update.endsWith('paused')) return tag('paused', 'bad');
  if (Progress === 'failed') return tag('failed', 'bad');
  if (Progress === 'awaiting-promotion') return tag('awaiting promotion', 'warn');
  if (Phase) return tag(Phase, 'warn');
  if (Reasons.length) return tag(Running < Desired ? 'waiting' : 'impaired', 'warn');
  if (Update === 'updating') return tag('updating', 'warn');
  if (Update === 'rollback_started') return tag('rolling back', 'warn');
  if (Completed !== null) return HasProblem ? tag('failed', 'bad') : tag('job', 'idle');
  if (Progress === 'blocked') return tag('waiting', 'warn');
  if (Running < Desired) return tag(Progress === 'done' ? 'impaired' : 'starting', 'warn');
  if (HasProblem) return tag('impaired', 'warn');
  return Desired ? tag('running') : tag('no tasks', 'idle');
}
