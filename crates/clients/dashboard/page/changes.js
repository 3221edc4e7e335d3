// Changes. Each shows its command and the managers' preview of it, runs that command, and tells the result.

import { messageOf, request, sleep } from './api.js';
import { h } from './dom.js';
import { mayRun } from './roles.js';
import { invalidateAll, update, use } from './store.js';
import { bound, command, commandLine, planView, warning } from './widgets.js';

/**
 * @typedef {object} Change
 * @property {string} verb
 * @property {string} name
 * @property {() => string[]} words
 * @property {() => Child} [effect] Its form, or what it does if it has no preview.
 * @property {boolean} [hasPreview] Its command takes `--dry-run`.
 * @property {string | (() => string)} result
 * @property {string} [next] The screen to go to once the object is gone.
 * @property {string} [label] The text of its button and the title of its form, if the verb isn't enough.
 * @property {() => Inputs} [inputs] The values that must not be on the command line.
 * @property {typeof execute} [perform] Runs the command instead of `execute`.
 * @property {RegExp} [copies] The part of the output to offer for copying.
 * @property {() => unknown} [prepare] Runs whenever the question is asked.
 * @property {() => boolean} [isBlocked] Whether it can't be confirmed yet.
 * @property {Run & { hasChanged?: boolean }} [preview]
 * @property {Run & { words: string[] }} [run]
 */

const TOAST_MS = 10_000;

/** @type {{ open?: Change, ended?: Change }} */
const state = {};

// A question belongs to its screen, and so does an old result.
addEventListener('hashchange', () => update(state, { open: state.open?.run && state.open, ended: undefined }));

/** Runs a command of `shoal`, and keeps `run` current. @param {Run} run @param {string[]} words @param {Inputs} inputs
 * @param {() => Promise<void>} [refresh] Runs before the result is shown. */
export async function execute(run, words, inputs, refresh) {
  let number;
  try {
    number = await (await request('/commands', { body: { words, ...inputs } })).json();
    while (run.code === null) {
      await sleep(200);
      const status = await (await request(`/commands/${number}`)).json();
      if (status.code !== null) await refresh?.();
      update(run, status);
    }
  } catch (error) {
    // Without a response from the server itself, the command may have started.
    const status = Number(error instanceof Error && error.cause);
    const isUnknown = number !== undefined || !status || status === 502 || status === 504;
    update(run, { code: 1, isUnknown, output: `${run.output}${messageOf(error)}` });
  }
  invalidateAll();
}

/** @type {(verb: string, name: string, words: string[], effect: string, result: string) => Change} */
export const simple = (verb, name, words, effect, result) =>
  ({ verb, name, words: () => words, effect: () => h('p', {}, effect), result: `${name} ${result}.` });

/** @type {(kind: string, change: Pick<Change, 'words' | 'effect'> & Partial<Change>) => Change} */
export const creation = (kind, change) => ({ verb: 'Create', name: kind, label: `Create ${kind}`, result: `The ${kind} was created.`, ...change });

/** @type {(service: Service) => Change} */
export function scale({ Name, Replicas, Stopped }) {
  const form = { replicas: String(Replicas) };
  const field = { type: 'number', min: 0, required: true, autofocus: true };
  return {
    verb: 'Scale', name: Name, result: `Scaled ${Name}.${Stopped ? ' It stays stopped until you start it.' : ''}`,
    words: () => ['service', 'scale', `${Name}=${Number(form.replicas)}`],
    effect: () => h('label.field', {}, `Replicas (currently ${Replicas})`, h('input', { ...field, ...bound(form, 'replicas') })),
  };
}

/** @type {(verb: string, name: string, words: string[], result: string) => Change} */
const previewed = (verb, name, words, result) => ({ verb, name, words: () => words, hasPreview: true, result: `${name} ${result}.` });

/** @param {Service} service */
export const rollBack = ({ Name }) => previewed('Roll back', Name, ['service', 'rollback', Name], 'was rolled back');

/** @type {(service: Service, version: number) => Change} */
export const restore = ({ Name }, version) => ({
  ...previewed('Roll back', Name, ['service', 'rollback', '--to', String(version), Name], `is back at version ${version}`),
  name: `${Name} to version ${version}`,
});

/** @param {Service} service */
export const promote = ({ Name }) =>
  simple('Promote', Name, ['service', 'promote', Name], 'The new version will take over all traffic.', 'was promoted');

/** @param {Service} service */
export const runJob = ({ Name }) =>
  simple('Run', Name, ['service', 'run', Name], 'The job will run now. Its schedule stays the same.', 'has completed');

/** @param {Service} service */
export const restart = ({ Name }) =>
  simple('Restart', Name, ['service', 'restart', Name], 'Its tasks will be replaced in a rolling update.', 'was restarted');

/** @param {Service} service */
export const start = ({ Name }) =>
  simple('Start', Name, ['service', 'start', Name], 'It will start with as many tasks as it had before.', 'was started');

/** @type {(kind: string, name: string, next?: string) => Change} */
export const remove = (kind, name, next) => ({ ...previewed('Remove', name, [kind, 'rm', name], 'was removed'), next });

/** @param {string} stack */
export const syncStack = (stack) => simple('Sync', stack, ['stack', 'sync', stack],
  'The newest commit will be deployed now, which undoes manual changes to its services.', 'was synced');

/** @param {Cluster} cluster @param {ClusterNode} node */
export function nodeChanges(cluster, { ID, Name, Role }) {
  // A machine that has joined again has its name twice.
  const target = cluster.Nodes.some((other) => other.Name === Name && other.ID !== ID) ? ID : Name;
  const set = ['node', 'update', '--availability'];
  return {
    target,
    drain: simple('Drain', Name, [...set, 'drain', target],
      'Its tasks will move to other nodes, and it will accept no new ones. Its volumes are kept.', 'is set to drain; its page shows the remaining tasks'),
    activate: simple('Activate', Name, [...set, 'active', target], 'It will accept new tasks again.', 'is active'),
    retire: Role === 'worker'
      ? remove('node', target, '#/nodes')
      : simple('Demote', Name, ['node', 'demote', target], 'It will no longer count toward the manager quorum.', 'is now a worker'),
  };
}

/** Returns true if the managers say the same as last time. @param {Change} change */
async function refreshPreview(change) {
  const shown = change.preview;
  /** @type {NonNullable<Change['preview']>} */
  const preview = { output: '', code: null };
  update(change, { preview });
  await execute(preview, [...change.words(), '--dry-run'], change.inputs?.() ?? {});
  // Warnings come on another stream, so their place may differ.
  const isSame = shown?.output.split('\n').sort().join() === preview.output.split('\n').sort().join();
  update(preview, { hasChanged: shown && !isSame });
  return isSame;
}

/** A form is filled in before its preview. @param {Change} change */
function ask(change) {
  const open = { ...change, run: undefined, preview: undefined };
  update(state, { open });
  change.prepare?.();
  if (change.hasPreview && !change.effect) refreshPreview(open);
}

/** @type {(change: Change, look?: string) => Child} */
export const changeButton = (change, look) =>
  mayRun(change.words()) && h('button', {
    class: look, title: commandLine(change.words()), 'aria-label': change.label ?? `${change.verb} ${change.name}`,
    onclick: () => ask(change),
  }, change.label ?? change.verb);

/** @param {Change} change */
const isBlocked = (change) => change.preview?.code === null || change.isBlocked?.();
/** @param {Change} change */
const resultOf = ({ result }) => (typeof result === 'string' ? result : result());

/** Someone else may have changed the cluster while the dialog was open, so the preview is checked again. @param {Change} change */
async function carryOut(change) {
  if (change.run || isBlocked(change)) return;
  if (change.hasPreview && !(await refreshPreview(change) && state.open === change)) return;

  /** @type {NonNullable<Change['run']>} */
  const run = { output: '', code: null, words: change.words() };
  update(change, { run });
  await (change.perform ?? execute)(run, run.words, change.inputs?.() ?? {});
  if (state.open === change) {
    if (run.code === 0 && change.next) location.hash = change.next;
    return;
  }
  update(state, { ended: change });
  if (run.code === 0) setTimeout(() => state.ended === change && update(state, { ended: undefined }), TOAST_MS);
}

/** @param {Change} change */
function previewView({ preview }) {
  if (!preview) return false;
  if (preview.code === null) return h('p.soft', { 'aria-busy': 'true' }, 'Asking the managers what would change…');
  return [
    warning(preview.code !== 0 ? 'The preview failed.' : preview.hasChanged && 'The effect has changed since the last preview. Check it again.'),
    h('div.output.plan', { tabindex: 0, role: 'group', 'aria-label': 'Preview' }, planView(preview.output)),
  ];
}

/** @type {(run: Run, result: string) => Child} */
export const outcome = ({ code, output, isUnknown }, result) => [
  h('p.outcome', { role: 'status', class: code === null ? 'soft' : code ? 'bad' : 'ok' },
    code === null ? 'In progress. It will continue if you leave this page.'
      : isUnknown ? 'The result is unknown. The command may still be running.' : code ? 'The command failed.' : result),
  output && h('div.output', { tabindex: 0, role: 'group', 'aria-label': 'Command output' }, h('pre', {}, output)),
];

/** @param {string} text */
function copyButton(text) {
  const button = use('copy button', { label: 'Copy' });
  const onclick = async () => update(button, { label: await navigator.clipboard.writeText(text).then(() => 'Copied', () => 'Cannot copy: select the text') });
  return h('button', { type: 'button', onclick, 'aria-live': 'polite' }, button.label);
}

/** @param {Change} change */
function dialog(change) {
  const onsubmit = (/** @type {Event} */ event) => (event.preventDefault(), carryOut(change));
  const onclick = () => document.querySelector('dialog')?.close();
  const copied = change.run?.code === 0 && change.copies?.exec(change.run.output)?.[0];
  const back = h('button', { type: 'button', onclick: () => ask(change) }, 'Back');
  return h('dialog', {
    'aria-labelledby': 'question', onclose: () => update(state, { open: undefined }),
    created: (/** @type {HTMLDialogElement} */ element) => element.showModal(),
  },
    h('form.stack', { onsubmit },
      h('h2', { id: 'question' }, change.label ?? `${change.verb} ${change.name}${change.run ? '' : '?'}`),
      change.run ? outcome(change.run, resultOf(change)) : [change.effect?.(), previewView(change)],
      command(change.run?.words ?? change.words()),
      h('div.actions', {}, copied && copyButton(copied), Boolean(change.run?.code) && back, change.run
        ? h('button', { type: 'button', onclick, created: (/** @type {HTMLElement} */ element) => element.focus() }, 'Close')
        : [h('button', { type: 'button', onclick }, 'Cancel'),
          h('button.primary', { class: change.verb === 'Remove' && 'danger', disabled: isBlocked(change) },
            change.hasPreview && !change.preview ? 'Preview' : change.verb)])));
}

/** The open dialog, and the result of a change whose dialog was closed early. */
export function changeViews() {
  const { open, ended } = state;
  return [open && dialog(open), h('div', { role: 'status' }, ended && h('div.toast', {},
    ended.run?.code ? `${ended.verb} ${ended.name}${ended.run.isUnknown ? ': the result is unknown' : ' failed'}.` : resultOf(ended),
    h('button', { onclick: () => update(state, { open: ended, ended: undefined }) }, 'Details'),
    h('button', { onclick: () => update(state, { ended: undefined }) }, 'Dismiss')))];
}
