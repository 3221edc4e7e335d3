// Editing and deploying a stack's stored files.

import { isShared, session } from './api.js';
import { execute, outcome } from './changes.js';
import { expiryNote, optionFields, optionWords, review, variablesField } from './deploy.js';
import { h } from './dom.js';
import { boundText, conflict, difference, discardButton, draftOf, findDraft, hasConflict, isEdited, save } from './drafts.js';
import { codeEditor, errorsIn } from './editor.js';
import { PAIRS, field, option, parsePairs } from './forms.js';
import { isAdmin } from './roles.js';
import { load, update, use } from './store.js';
import { command, loaded, panel, warning } from './widgets.js';

/** @typedef {import('./drafts.js').Draft<StackFiles>} Draft */
/** @typedef {{ reviewed?: string, diff?: Run }} Form */

/** Starts the name of an env file among a draft's extras. */
const ENV_FILE = 'file:';

/** @type {(draft: Draft) => { name: string, content: string }[]} */
const pastedFiles = ({ extras }) => Object.entries(extras).flatMap(([key, content]) =>
  (key.startsWith(ENV_FILE) && content ? { name: key.slice(ENV_FILE.length), content: String(content) } : []));

/** Renames a file that came from standard input or from outside the project.
 * @param {{ Name: string }} file @param {number} index @param {{ Name: string }[]} files */
function localName({ Name }, index, files) {
  if (!/^-|^\/|(^|\/)\.\.\//.test(Name)) return Name;
  let name = index ? `compose-${index + 1}.yaml` : 'compose.yaml';
  while (files.some((other) => other.Name === name)) name = `other-${name}`;
  return name;
}

/** @type {(value: StackFiles) => Snapshot<StackFiles>} */
const parse = (value) => ({
  value, version: value.Version, isByOther: isShared && !value.DeployedBy.endsWith(session.name),
  deploy: value.IsModified ? undefined : value.Deploy, isRunning: !value.IsFinished,
  texts: new Map(value.Source.Files.map((file, index, all) => [localName(file, index, all), file.Content])),
});

/** Returns the files that were named on the command line. @param {Draft} draft */
const roots = ({ base }) => base.value.Source.Files.flatMap((file, index, all) => (file.IsIncluded ? [] : localName(file, index, all)));

/** @param {string} verb @param {string} stack @param {Draft} draft */
function words(verb, stack, draft) {
  const names = roots(draft);
  return [
    'stack', verb, stack, ...names.flatMap((name) => ['-c', name]), ...option('--project-directory', names[0]?.includes('/') && '.'),
    '--keep-missing', '--resolve-image', 'changed', ...optionWords(verb, draft.extras), ...option('--if-version', verb === 'deploy' && String(draft.base.version)),
  ];
}

/** The server adds the deployed values that the form doesn't replace. @type {(stack: string, draft: Draft) => Inputs} */
const inputs = (stack, draft) => ({
  files: [...[...draft.texts].map(([name, content]) => ({ name, content })), ...pastedFiles(draft)],
  variables: parsePairs(String(draft.extras.variables ?? '')),
  keep: { stack },
});

/** Has a field for each deployed env file, and for any other file that the last preview couldn't find.
 * @param {Draft} draft @param {Form} form */
function envFileFields(draft, { diff }) {
  const missing = [...diff?.output.matchAll(/(?:no such file:|^ {2}file) (.+)/gm) ?? []].map(([, name]) => name);
  const { HasInputs, Source: { EnvFiles: deployed } } = draft.base.value;
  const pasted = pastedFiles(draft).map(({ name }) => name);
  return [...new Set([...deployed, ...pasted, ...missing])].map((name) => field(name, draft.extras, ENV_FILE + name, {
    rows: 2,
    hint: HasInputs && deployed.includes(name) && !missing.includes(name)
      ? 'Leave this empty to keep the deployed values, or paste the whole file to replace them. Variables above do not change it.'
      : 'Paste the content of this file.',
  }));
}

/** A stack from an older release has only the names of its inputs. @param {Draft} draft */
function variableFields({ base, extras: options }) {
  const { HasInputs, Source: { Variables, EnvFiles } } = base.value;
  if (HasInputs || Variables.length + EnvFiles.length === 0) return variablesField(options, Variables);

  /** An unset variable would become an empty string, such as an empty password. @param {HTMLTextAreaElement} box */
  function drawn(box) {
    PAIRS.drawn(box);
    const missing = Variables.filter((name) => !Object.hasOwn(parsePairs(box.value), name));
    if (box.validity.valid && missing.length) box.setCustomValidity(`Add a line NAME=value for ${missing.join(', ')}.`);
  }
  return [
    warning(`This stack's values aren't stored yet. Enter ${[...Variables, ...EnvFiles].join(', ')} once, and the deploy will store them.`),
    variablesField(options, [], { drawn }),
  ];
}

/** A deploy token can store settings that it may not deploy, and the difference doesn't show those of a new service.
 * @param {StackFiles} files */
function authorWarning({ DeployedBy }) {
  const author = DeployedBy.match(/^token:(.*)/)?.[1];
  if (!author || !isAdmin()) return false;

  /** @type {Remote<Token[]>} */
  const { value, error } = load('/shoal/tokens');
  const isTrusted = value ? value.some(({ Name, Role }) => Name === author && Role === 'admin') : !error;
  return warning(!isTrusted && `The token ${author} stored these files. You would deploy them as an administrator, so read them in full first.`);
}

/** @param {string} stack @param {Draft} draft @param {Form} form */
function editor(stack, draft, form) {
  const { IsModified, IsFinished } = draft.base.value;
  const fingerprint = () => JSON.stringify([words('deploy', stack, draft), inputs(stack, draft)]);
  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    const diff = { output: '', code: null };
    update(form, { diff, reviewed: fingerprint() });
    update(draft, { run: undefined, sent: undefined });
    execute(diff, words('diff', stack, draft), inputs(stack, draft));
  }
  const onclick = () => !draft.run && form.reviewed === fingerprint() && save(draft, { output: '', code: null }, words('deploy', stack, draft), inputs(stack, draft));
  const diff = form.reviewed === fingerprint() && form.diff;
  const names = [...draft.texts.keys()];
  /** Line numbers only fit the text that was sent. @param {string} name */
  const errors = (name) => errorsIn(diff && (draft.run ?? diff), name);

  return h('div.stack', {},
    panel('Files', command(['stack', 'config', '--stored', stack]), h('form.stack.padded', { onsubmit },
      names.map((name) => h('div.field', { key: name }, name, codeEditor(name, { rows: 6, ...boundText(draft, name) }, errors(name)))),
      variableFields(draft),
      envFileFields(draft, form),
      optionFields(draft.extras),
      h('div.actions', {}, h('button', {}, 'Preview changes'), discardButton(draft)))),
    panel('Changes', null, h('div.stack.padded', {},
      hasConflict(draft) ? conflict(draft, 'stack') : [
        authorWarning(draft.base.value),
        warning(IsModified && 'The stack has been changed since these files were deployed. Deploying them may undo that.'),
        warning(!IsFinished && !draft.run && "The deploy of these files has failed, or hasn't finished yet."),
        difference(draft.base.texts, draft.texts),
        expiryNote(draft.extras),
        !draft.run && review(diff,
          h('div.between', {}, command(words('deploy', stack, draft)), h('button.primary', { onclick }, `Deploy ${stack}`)),
          names.some((name) => errors(name).length)),
      ],
      draft.run && (draft.run.code !== 0 || !isEdited(draft)) && outcome(draft.run, 'The stack is deployed.'))));
}

/** @param {string} stack */
const sourcePath = (stack) => `/shoal/stacks/${encodeURIComponent(stack)}/source`;

/** Lets the user copy what they had typed before the stack was removed. @param {string} stack */
export function leftoverEdits(stack) {
  const draft = findDraft(sourcePath(stack));
  return draft && isEdited(draft) && [...draft.texts].map(([name, text]) => panel(`Your unsaved ${name}`, discardButton(draft), h('pre.padded', {}, text)));
}

/** @param {string} stack @param {boolean} isReadOnly */
export function stackFiles(stack, isReadOnly) {
  const path = sourcePath(stack);
  const form = use(`preview of ${stack}`, /** @type {Form} */ ({}));
  return loaded(load(path), (/** @type {StackFiles} */ value) => (isReadOnly
    ? value.Source.Files.map(({ Name, Content }) => panel(Name, command(['stack', 'config', '--stored', stack]), h('pre.padded', {}, Content)))
    : editor(stack, draftOf(path, value, parse), form)));
}
