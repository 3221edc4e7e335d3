// Editing and deploying a stack's stored files.

import { execute, outcome } from './changes.js';
import { deployOptions, optionFields, optionWords, review, variablesField } from './deploy.js';
import { h } from './dom.js';
import { conflict, difference, discardButton, draftOf, hasConflict, save, textBox } from './drafts.js';
import { field, option, parsePairs } from './forms.js';
import { isAdmin } from './roles.js';
import { load, update } from './store.js';
import { command, loaded, panel, warning } from './widgets.js';

/** @typedef {import('./drafts.js').Draft<StackFiles>} Draft */
/** @typedef {{ options: import('./deploy.js').Options, envFiles: Record<string, string>, reviewed?: string, diff?: Run }} Form */

/** @type {Map<string, Form>} */
const forms = new Map();

/** Renames a file that came from standard input or from outside the project.
 * @param {{ Name: string }} file @param {number} index @param {{ Name: string }[]} files */
function localName({ Name }, index, files) {
  if (!/^-|^\/|(^|\/)\.\.\//.test(Name)) return Name;
  let name = index ? `compose-${index + 1}.yaml` : 'compose.yaml';
  while (files.some((other) => other.Name === name)) name = `other-${name}`;
  return name;
}

/** @type {(value: StackFiles) => Snapshot<StackFiles>} */
const parse = (value) =>
  ({ value, version: value.Version, texts: new Map(value.Source.Files.map((file, index, all) => [localName(file, index, all), file.Content])) });

/** @param {string} verb @param {string} stack @param {Draft} draft @param {Form} form */
function words(verb, stack, { base }, { options }) {
  const names = base.value.Source.Files.flatMap((file, index, all) => (file.IsIncluded ? [] : localName(file, index, all)));
  return [
    'stack', verb, stack, ...names.flatMap((name) => ['-c', name]), ...option('--project-directory', names[0]?.includes('/') && '.'),
    '--keep-missing', '--resolve-image', 'changed', ...optionWords(verb, options), ...option('--if-version', verb === 'deploy' && String(base.version)),
  ];
}

/** @type {(draft: Draft, form: Form) => Inputs} */
const inputs = ({ texts }, { envFiles, options }) => ({
  files: [...texts, ...Object.entries(envFiles).filter(([, content]) => content)].map(([name, content]) => ({ name, content })),
  variables: parsePairs(options.variables),
});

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
  const { Source, IsModified, IsFinished } = draft.base.value;
  const fingerprint = () => JSON.stringify([words('deploy', stack, draft, form), inputs(draft, form)]);
  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    const diff = { output: '', code: null };
    update(form, { diff, reviewed: fingerprint() });
    update(draft, { run: undefined, sent: undefined });
    execute(diff, words('diff', stack, draft, form), inputs(draft, form));
  }
  const onclick = () => !draft.run && form.reviewed === fingerprint() && save(draft, words('deploy', stack, draft, form), inputs(draft, form));

  return h('div.halves', {},
    panel('Files', command(['stack', 'config', '--stored', stack]), h('form.stack.padded', { onsubmit },
      [...draft.texts.keys()].map((name, index) => h('label.field', { key: name }, name, textBox(draft, name, { rows: index ? 10 : 20, wrap: 'off' }))),
      variablesField(form.options, Source.Variables),
      Source.EnvFiles.map((name) => field(name, form.envFiles, name, { rows: 3, value: form.envFiles[name] ?? '', hint: "This file isn't stored. Paste its content again." })),
      optionFields(form.options),
      h('div.actions', {}, h('button', {}, 'Preview changes'), discardButton(draft)))),
    panel('Changes', null, h('div.stack.padded', {},
      hasConflict(draft) ? conflict(draft, 'stack') : [
        authorWarning(draft.base.value),
        warning(IsModified && 'The stack has been changed since these files were deployed. Deploying them may undo that.'),
        warning(!IsFinished && !draft.run && "The deploy of these files has failed, or hasn't finished yet."),
        difference(draft.base.texts, draft.texts),
        !draft.run && review(form.reviewed === fingerprint() && form.diff,
          h('div.between', {}, command(words('deploy', stack, draft, form)), h('button.primary', { onclick }, `Deploy ${stack}`))),
      ],
      draft.run && outcome(draft.run, 'The stack is deployed.'))));
}

/** @param {string} stack @param {boolean} isReadOnly */
export function stackFiles(stack, isReadOnly) {
  const path = `/shoal/stacks/${encodeURIComponent(stack)}/source`;
  const form = forms.get(stack) ?? { options: deployOptions(), envFiles: Object.create(null) };
  forms.set(stack, form);
  return loaded(load(path), (/** @type {StackFiles} */ value) => (isReadOnly
    ? value.Source.Files.map(({ Name, Content }) => panel(Name, command(['stack', 'config', '--stored', stack]), h('pre.padded', {}, Content)))
    : editor(stack, draftOf(path, value, parse), form)));
}
