// Deploying a Compose file. Only the text whose difference is on the screen can be deployed.

import { isShared, session } from './api.js';
import { execute, outcome } from './changes.js';
import { h } from './dom.js';
import { codeEditor, errorsIn } from './editor.js';
import { href } from './format.js';
import { DURATION, PAIRS, STACK_NAME, checkbox, field, option, parsePairs, repeated } from './forms.js';
import { load, update, use } from './store.js';
import { bound, command, heading, panel, planView, prose } from './widgets.js';

const NO_OPTIONS = { variables: '', profiles: '', expires: '', prune: false };
/** @typedef {Partial<typeof NO_OPTIONS>} Options */

// Outside the store, so that a look at another screen does not lose the text.
const form = { stack: '', text: '', logins: false, ...NO_OPTIONS };
/** @type {{ reviewed?: string, version?: number, isKnown?: boolean, diff?: Run, deploy?: Run }} */
const runs = {};

const isDeployed = () => runs.deploy?.code === 0 && runs.reviewed === JSON.stringify(form);
addEventListener('beforeunload', (event) => form.text && !isDeployed() && event.preventDefault());

/** @type {(verb: string, options: Options) => string[]} */
export const optionWords = (verb, { prune = false, profiles = '', expires = '' }) =>
  [...option('--prune', prune), ...repeated('--profile', profiles), ...option('--expires', verb === 'deploy' && expires)];

/** `stack diff` doesn't cover the expiry. @param {Options} options */
export const expiryNote = ({ expires = '' }) =>
  expires.trim() && h('p', {}, expires.trim() === 'never' ? 'The stack will no longer expire.' : `The stack will be removed after ${expires}.`);

/** @param {Options} options */
export const optionFields = (options) => [
  h('div.columns', {},
    field('Profiles', options, 'profiles', { hint: 'Optional, separated by commas.' }),
    field('Expires after', options, 'expires', { ...DURATION, hint: 'Optional, such as `3d` or `never`.' })),
  checkbox('Remove services that are not in the file (services in inactive profiles are kept)', options, 'prune'),
];

/** @param {Options} options @param {string[]} kept @param {object} [props] */
export const variablesField = (options, kept, props) => field('Variables', options, 'variables', {
  ...PAIRS, ...props, rows: 2, hint: `One per line, without quotes.${kept.length ? ` These keep their deployed values unless you set them here: ${kept.join(', ')}.` : ''}`,
});

/** @param {'diff' | 'deploy'} verb */
const words = (verb) => [
  'stack', verb, ...(isShared ? [form.stack, '-c', 'compose.yaml', '--keep-missing'] : ['-c', '-', form.stack]), ...optionWords(verb, form),
  ...(verb === 'deploy' ? [...option('--with-registry-auth', form.logins), ...option('--if-version', String(runs.version ?? ''))] : []),
];

/** @param {'diff' | 'deploy'} verb */
async function begin(verb) {
  /** @type {Run} */
  const run = { output: '', code: null };
  update(runs, { reviewed: JSON.stringify(form), deploy: undefined, [verb]: run });
  const files = [{ name: 'compose.yaml', content: form.text }];
  const keep = runs.isKnown ? { stack: form.stack } : undefined;
  await execute(run, words(verb), isShared ? { files, keep, variables: parsePairs(form.variables) } : { input: form.text });
  // These were meant for this deploy, and not for the next stack.
  if (runs.deploy === run && isDeployed()) runs.reviewed = JSON.stringify(Object.assign(form, NO_OPTIONS));
}

/** @param {unknown} _ @param {AbortSignal} left */
function clearWhenLeft(_, left) {
  left.onabort = () => isDeployed() && Object.assign(form, { stack: '', text: '' });
}

/** Shows the output of `stack diff`, and the next step if it succeeded. @param {Run | false | undefined} diff @param {Child} next
 * @param {boolean} isMarked An editor shows the error, and keeps the scroll position. */
export function review(diff, next, isMarked) {
  if (!diff) return h('p.soft', {}, 'Preview the changes here before you deploy them.');
  const created = (/** @type {Element} */ element) => isMarked || element.scrollIntoView({ block: 'nearest' });
  return h('div', { 'aria-live': 'polite' }, h('div.stack', { key: String(diff.code), created }, diff.code === 0
    ? [planView(diff.output), next]
    : outcome(diff, '')));
}

export function deploy() {
  /** @type {Remote<Stack[]>} */
  const stacks = load('/shoal/stacks');
  const known = stacks.value?.find(({ Name }) => Name === form.stack);
  use('deploy screen', {}, clearWhenLeft);
  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    // A cluster without any record may be too old to check versions.
    runs.version = known?.Version ?? (isShared || stacks.value?.length ? 0 : undefined);
    runs.isKnown = known?.HasSource;
    begin('diff');
  }
  const onchange = async (/** @type {any} */ { target }) => target.files[0] && update(form, { text: await target.files[0].text() });
  const diff = runs.reviewed === JSON.stringify(form) && runs.diff;
  const errors = errorsIn(diff && (runs.deploy ?? diff), isShared ? 'compose.yaml' : '-');
  return [
    heading('Deploy a Compose file', prose(isShared
      ? 'The file cannot refer to other files. Create its secrets first, or take them from variables.'
      : 'Variables and relative paths are resolved where `shoal ui` is running.')),
    h('div.stack', {},
      h('form.panel.stack.padded', { onsubmit },
        field('Stack name', form, 'stack', { ...STACK_NAME, hint: session.stacks && `Your token covers ${session.stacks.join(', ')}.` }),
        h('div.field', {}, 'Compose file', codeEditor('Compose file', { required: true, rows: 14, ...bound(form, 'text') }, errors)),
        h('input', { type: 'file', accept: '.yml,.yaml', 'aria-label': 'Load from a file', onchange }),
        isShared && known?.HasSource && h('p.soft', {}, 'This stack exists. Its variables keep their deployed values unless you set them here.'),
        isShared && variablesField(form, []), optionFields(form),
        !isShared && checkbox('Send my registry credentials to the nodes', form, 'logins'),
        h('div.actions', {}, h('button', {}, 'Preview changes'))),
      panel('Changes', null, h('div.stack.padded', {},
        expiryNote(form),
        review(diff, h('div.between', {}, command(words('deploy')), runs.deploy
          ? (known || runs.deploy.code === 0) && h('a.button', { href: href('stacks', form.stack) }, 'Open the stack')
          : h('button.primary', { onclick: () => begin('deploy') }, `Deploy ${form.stack}`)), errors.length > 0),
        diff && runs.deploy && outcome(runs.deploy, 'The stack is deployed.')))),
  ];
}
