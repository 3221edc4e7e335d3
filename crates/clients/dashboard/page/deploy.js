// Deploying a Compose file. Only the text whose difference is on the screen can be deployed.

import { execute, outcome } from './changes.js';
import { h } from './dom.js';
import { update } from './store.js';
import { bound, command, heading, panel, prose } from './widgets.js';

// Outside the store, so that a look at another screen does not lose the text.
const form = { stack: '', text: '', prune: false, logins: false };
/** @type {{ reviewed?: string, diff?: Run, deploy?: Run }} */
const runs = {};

/** @param {'diff' | 'deploy'} verb */
const words = (verb) => [
  'stack', verb, '-c', '-', form.stack, ...(form.prune ? ['--prune'] : []), ...(form.logins && verb === 'deploy' ? ['--with-registry-auth'] : []),
];

/** @param {'diff' | 'deploy'} verb */
function begin(verb) {
  const run = { output: '', code: null };
  update(runs, { reviewed: JSON.stringify(form), deploy: undefined, [verb]: run });
  execute(run, words(verb), form.text);
}

/** @type {Record<string, string>} */
const TONES = { '+': 'ok', '-': 'bad', '~': 'warn' };

/** @param {Run} diff */
function review(diff) {
  if (diff.code !== 0) return outcome(diff, '');
  return [
    h('pre', {}, diff.output.trimEnd().split('\n').map((line) => h('div', { class: TONES[line[0]] }, line))),
    !runs.deploy && h('div.between', {}, command(words('deploy')), h('button.primary', { onclick: () => begin('deploy') }, `Deploy ${form.stack}`)),
  ];
}

export function deploy() {
  const onsubmit = (/** @type {Event} */ event) => (event.preventDefault(), begin('diff'));
  const onchange = async (/** @type {any} */ { target }) => target.files[0] && update(form, { text: await target.files[0].text() });
  const created = (/** @type {Element} */ element) => element.scrollIntoView({ block: 'nearest' });
  return [
    heading('Deploy a Compose file', prose('Variables and relative paths are resolved where `shoal ui` is running.')),
    h('div.halves', {},
      h('form.panel.stack.padded', { onsubmit },
        h('label.field', {}, 'Stack name', h('input', { required: true, pattern: '[a-z0-9][a-z0-9_\\-]*', title: 'Lowercase letters, digits, - and _', ...bound(form, 'stack') })),
        h('label.field', {}, 'Compose file', h('textarea', { required: true, rows: 14, spellcheck: 'false', ...bound(form, 'text') })),
        h('input', { type: 'file', accept: '.yml,.yaml', 'aria-label': 'Load from a file', onchange }),
        h('label', {}, h('input', { type: 'checkbox', ...bound(form, 'prune') }), ' Remove services that are not in the file (services in inactive profiles are kept)'),
        h('label', {}, h('input', { type: 'checkbox', ...bound(form, 'logins') }), ' Send my registry credentials to the nodes'),
        h('div.actions', {}, h('button', {}, 'Preview changes'))),
      panel('Changes', null, h('div.stack.padded', { 'aria-live': 'polite' },
        runs.diff && runs.reviewed === JSON.stringify(form)
          ? h('div.stack', { created }, review(runs.diff))
          : h('p.soft', {}, 'Preview the changes here before you deploy them.'),
        runs.deploy && outcome(runs.deploy, 'The stack is deployed.')))),
  ];
}
