// Editing a service's image and environment variables.

import { changedNames } from './diff.js';
import { h } from './dom.js';
import { conflict, discardButton, draftOf, hasConflict, isEdited, textBox, updateButton } from './drafts.js';
import { href } from './format.js';
import { VERBATIM, checkbox, splitPair } from './forms.js';
import { load, redraw, update, use } from './store.js';
import { bound, loaded, panel } from './widgets.js';

/** @typedef {import('./drafts.js').Draft<any>} Draft */

const ENV = 'Env.';

/** @type {(value: any) => Snapshot<any>} */
function parse(value) {
  const { Image, Env } = value.Spec.TaskTemplate.ContainerSpec;
  // A digest left behind a new tag would keep the old image running.
  const texts = new Map([['Image', Image.replace(/(:[^/@]+)@sha256:.*/, '$1')]]);
  for (const entry of Env ?? []) texts.set(...splitPair(ENV + entry));
  return { value, texts, version: value.Version.Index, spec: JSON.stringify(value.Spec) };
}

/** Values are passed as variables, so that no password is on the command line. @param {string} service @param {Draft} draft */
function invocation(service, { base, texts }) {
  const words = ['service', 'update', service, '--if-version', String(base.version)];
  const variables = Object.create(null);
  for (const key of changedNames(base.texts, texts)) {
    const value = texts.get(key);
    const name = key.slice(ENV.length);
    if (key === 'Image') words.push('--image', String(value).trim());
    else if (value === undefined) words.push('--env-rm', name);
    else {
      words.push('--env-add', name);
      variables[name] = value;
    }
  }
  return { words, variables };
}

/** @param {Draft} draft @param {{ showsValues: boolean, name: string, added: string }} form */
function variableFields(draft, form) {
  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    const added = ENV + form.name;
    draft.texts.set(added, draft.texts.get(added) ?? '');
    update(form, { name: '', added });
  }
  /** @param {string} key */
  function row(key) {
    const name = key.slice(ENV.length);
    const created = (/** @type {HTMLElement} */ box) => key === form.added && box.focus();
    return h('div.variable', { key }, h('code', {}, name),
      textBox(draft, key, { rows: 1, 'aria-label': `Value of ${name}`, class: !form.showsValues && 'masked', created }),
      h('button.quiet', { 'aria-label': `Remove ${name}`, onclick: () => (draft.texts.delete(key), redraw()) }, 'Remove'));
  }
  const name = { ...VERBATIM, required: true, pattern: '\\w[^\\s=]*', title: 'A name without spaces or =', placeholder: 'NAME' };
  return [
    h('div.between', {}, 'Environment variables', checkbox('Show values', form, 'showsValues')),
    [...draft.texts.keys()].filter((key) => key.startsWith(ENV)).map(row),
    h('form.actions', { onsubmit }, h('input', { ...name, 'aria-label': 'New variable', ...bound(form, 'name') }), h('button', {}, 'Add variable')),
  ];
}

/** @param {Service} service */
export const editService = ({ ID, Name, Stack }) => loaded(load(`/services/${ID}`), (value) => {
  const draft = draftOf(`/services/${ID}`, value, parse);
  const form = use(`editor ${ID}`, { showsValues: false, name: '', added: '' });
  const isMasked = (/** @type {string} */ key) => !form.showsValues && key.startsWith(ENV);
  const words = () => invocation(Name, draft).words;
  const inputs = () => ({ variables: invocation(Name, draft).variables });

  return panel('Image and variables', discardButton(draft), h('div.stack.padded', {},
    h('label.field', {}, 'Image', textBox(draft, 'Image', {})), variableFields(draft, form),
    Stack && h('small', {}, 'The next deploy of the stack will undo these edits. To keep them, change ', h('a', { href: href('stacks', Stack, 'files') }, 'its files'), '.'),
    hasConflict(draft) ? conflict(draft, 'service', isMasked) : isEdited(draft) && draft.texts.get('Image')?.trim() && updateButton(draft, Name, words, inputs)));
});
