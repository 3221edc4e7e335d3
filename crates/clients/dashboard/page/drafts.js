// Unsaved edits of a stack, service or config. A draft remembers the version that it started from,
// and a newer version never replaces anything that the user has typed.

import { request } from './api.js';
import { changeButton, execute } from './changes.js';
import { changedNames, hunks, merge } from './diff.js';
import { h } from './dom.js';
import { VERBATIM } from './forms.js';
import { redraw, update } from './store.js';

/**
 * @template T The API's response.
 * @typedef {object} Draft
 * @property {string} path
 * @property {(value: T) => Snapshot<T>} parse
 * @property {Snapshot<T>} base
 * @property {Snapshot<T>} latest
 * @property {Texts} texts
 * @property {Record<string, string | boolean>} extras The fields whose stored values the page doesn't have.
 * @property {Texts} [sent] The texts that are being saved.
 * @property {Snapshot<T>} [origin] The base when they were sent.
 * @property {Run} [run]
 */

const CONTEXT_LINES = 2;
/** Kept outside the store, so that drafts survive a visit to another screen. @type {Map<string, Draft<any>>} */
const drafts = new Map();

/** @type {(a: Texts, b: Texts) => boolean} */
const areEqual = (a, b) => !changedNames(a, b).length;
/** @param {Draft<any>} draft */
const hasExtras = ({ extras }) => Object.values(extras).some(Boolean);
/** @param {Draft<any>} draft */
export const isEdited = (draft) => !areEqual(draft.base.texts, draft.texts) || hasExtras(draft);
/** @param {Draft<any>} draft */
export const hasConflict = ({ base, latest, texts, sent }) => latest.version !== base.version && !(sent && areEqual(sent, texts));
/** @param {Draft<any>} draft */
const reset = (draft) => update(draft, { base: draft.latest, texts: new Map(draft.latest.texts), extras: {} });

addEventListener('beforeunload', (event) => [...drafts.values()].some(isEdited) && event.preventDefault());

/** @template T @param {Draft<T>} draft @param {T} value */
function receive(draft, value) {
  const latest = draft.parse(value);
  if (latest.version <= draft.latest.version) return;
  draft.latest = latest;

  const isSaved = draft.sent && !latest.isByOther && areEqual(draft.sent, latest.texts);
  const isSame = areEqual(draft.texts, latest.texts) && !hasExtras(draft);
  // A service returns to its spec if the update fails and is rolled back.
  const isStatusOnly = latest.spec !== undefined && [draft.base.spec, draft.sent && draft.origin?.spec].includes(latest.spec);
  // The deploy that the edit started from has finished.
  const hasFinished = draft.base.isRunning && latest.deploy && latest.deploy === draft.base.deploy;
  if (isSaved || isSame || isStatusOnly || hasFinished) draft.base = latest;
  else if (!isEdited(draft) && !draft.sent) {
    reset(draft);
    draft.run = undefined;
  }
}

/** @type {<T>(path: string, value: T, parse: (value: T) => Snapshot<T>) => Draft<T>} */
export function draftOf(path, value, parse) {
  const base = parse(value);
  const draft = drafts.get(path) ?? { path, parse, base, latest: base, texts: new Map(base.texts), extras: {} };
  drafts.set(path, draft);
  receive(draft, value);
  return draft;
}

/** The draft of an object that may no longer exist. @param {string} path */
export const findDraft = (path) => drafts.get(path);

/** @param {Draft<any>} draft @param {Run} run @param {string[]} words @param {Inputs} inputs */
export async function save(draft, run, words, inputs) {
  const sent = new Map(draft.texts);
  update(draft, { run, sent, origin: draft.base });
  const { version } = draft.base;
  const typed = JSON.stringify(draft.extras);

  // Even a failed command may have changed the version. If this read fails, the next refresh reports it.
  const refresh = () => request(draft.path, { signal: AbortSignal.timeout(10_000) }).then(async (answer) => receive(draft, await answer.json())).catch(() => {});
  await execute(run, words, inputs, refresh);
  if (draft.run !== run) return;
  const isUntouched = typed === JSON.stringify(draft.extras);
  // A deploy that fails has still stored its values. They must not undo a later change.
  if (isUntouched && (run.code === 0 || draft.base.version > version)) draft.extras = {};
  if (run.code === 0 && draft.latest.version > version && areEqual(sent, draft.texts) && isUntouched) reset(draft);
  update(draft, { sent: undefined });
}

/** Opens the dialog that previews and saves the draft.
 * @type {(draft: Draft<any>, name: string, words: () => string[], inputs: () => Inputs) => Child} */
export const updateButton = (draft, name, words, inputs) => (draft.sent
  ? h('p.soft', {}, 'The update is in progress.')
  : h('div.actions', {}, changeButton({ verb: 'Update', name, result: `${name} was updated.`, hasPreview: true, words, inputs, perform: (run, words, inputs) => save(draft, run, words, inputs) }, 'primary')));

/** Props that tie a field to one text of a draft. @param {Draft<any>} draft @param {string} name */
export function boundText(draft, name) {
  // Browsers turn CRLF into LF, which would change every line. A new line gets the ending of the first.
  const base = draft.base.texts.get(name) ?? '';
  const endings = () => new Map([...base.matchAll(/(.*)(\r?\n)/g)].map(([, line, ending]) => [line, ending]));
  /** @type {(text: string, known: Map<string, string>) => string} */
  const restored = (text, known) => text.replace(/(.*)\n/g, (_, line) => line + (known.get(line) ?? base.match(/\r?\n/)?.[0] ?? '\n'));
  const oninput = (/** @type {any} */ { target }) => (draft.texts.set(name, base.includes('\r\n') ? restored(target.value, endings()) : target.value), redraw());
  return { value: draft.texts.get(name)?.replaceAll('\r\n', '\n'), oninput };
}

/** @param {Draft<any>} draft @param {string} name @param {Record<string, any>} props */
export const textBox = (draft, name, props) => h(props.rows ? 'textarea' : 'input', { ...VERBATIM, ...boundText(draft, name), ...props });

/** @param {Draft<any>} draft */
export const discardButton = (draft) => isEdited(draft) && h('button', { type: 'button', onclick: () => reset(draft) }, 'Discard my edits');

/** @param {string[]} old @param {string[]} now @param {boolean} isMasked */
function changedLines(old, now, isMasked) {
  /** @type {(tag: string, sign: string, lines: string[]) => Child} */
  const show = (tag, sign, lines) => lines.map((line) => h(tag, {}, `${sign} ${isMasked ? '••••••' : line}`));
  let shown = 0;
  return hunks(old, now).map(({ from, to, lines }, index, all) => {
    const start = Math.max(from - CONTEXT_LINES, shown);
    const gap = start > shown && h('small', {}, `Line ${start + 1}`);
    shown = Math.min(to + CONTEXT_LINES, all[index + 1]?.from ?? Infinity);
    return [gap, show('span', ' ', old.slice(start, from)), show('del', '-', old.slice(from, to)), show('ins', '+', lines), show('span', ' ', old.slice(to, shown))];
  });
}

/** @type {(before: Texts, after: Texts, isMasked?: (name: string) => boolean) => Child[]} */
export const difference = (before, after, isMasked) => changedNames(before, after).map((name) =>
  h('div.diff', { key: name }, h('b', {}, name),
    changedLines(before.get(name)?.split('\n') ?? [], after.get(name)?.split('\n') ?? [], isMasked?.(name) ?? false)));

/** @param {Draft<any>} draft @param {string} kind @param {(name: string) => boolean} [isMasked] */
export function conflict(draft, kind, isMasked) {
  const { base, latest } = draft;
  const theirs = difference(base.texts, latest.texts, isMasked);
  const merged = () => merge(base.texts, draft.texts, latest.texts);
  const { overlaps } = merged();
  const onclick = () => update(draft, { base: latest, texts: merged().texts, run: undefined, sent: undefined });
  return h('div.stack', { role: 'group', 'aria-label': 'Conflict' },
    h('p.warning', { role: 'alert' }, `This ${kind} was changed while you were editing. Your edits are still here, but they haven't been saved.`),
    theirs.length ? [h('p', {}, 'This is the other change:'), theirs] : h('p', {}, 'The other change is in a part that this page does not show.'),
    hasExtras(draft) && h('p', {}, 'It may have set the same variables, env files or expiry as you have, and yours would replace them.'),
    overlaps.length > 0 && h('p', {}, `Both changes touch the same lines of ${overlaps.join(', ')}. Your text will replace each block of theirs that it touches.`),
    h('div.actions', {}, h('button.primary', { type: 'button', onclick }, overlaps.length || hasExtras(draft) ? 'Continue with my edits' : 'Merge both changes')));
}
