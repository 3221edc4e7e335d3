// Reading and editing a config's content.

import { h } from './dom.js';
import { boundText, conflict, difference, discardButton, draftOf, hasConflict, isEdited, updateButton } from './drafts.js';
import { codeEditor } from './editor.js';
import { isOwn } from './ownership.js';
import { load } from './store.js';
import { command, heading, loaded, note, panel, prose, warning } from './widgets.js';

/** Returns undefined for binary content, which a text field would damage. @param {string} [base64] */
function decode(base64) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(atob(base64 ?? ''), (byte) => byte.charCodeAt(0)));
  } catch {
    return undefined;
  }
}

/** @type {(value: any) => Snapshot<any>} */
const parse = (value) => ({ value, version: value.Version.Index, texts: new Map([['Content', decode(value.Spec.Data) ?? '']]) });

/** @param {DataFile} config @param {any} value */
function editor({ ID, Name }, value) {
  const text = decode(value.Spec.Data);
  const inspect = command(['config', 'inspect', '--pretty', Name]);
  if (text === undefined) return panel('Content', inspect, note(prose('This config is not text. Replace it with `shoal config update`.')));
  if (!isOwn('config', ID)) return panel('Content', inspect, h('pre.padded', {}, text));

  const draft = draftOf(`/configs/${ID}`, value, parse);
  const words = () => ['config', 'update', Name, '-', '--if-version', String(draft.base.version)];
  return h('div.stack', {},
    panel('Content', inspect, h('div.stack.padded', {}, codeEditor('Content', { rows: 12, ...boundText(draft, 'Content') }))),
    panel('Changes', discardButton(draft), h('div.stack.padded', {},
      hasConflict(draft) ? conflict(draft, 'config') : isEdited(draft)
        ? [difference(draft.base.texts, draft.texts), updateButton(draft, Name, words, () => ({ input: draft.texts.get('Content') }))]
        : h('p.soft', {}, 'Your edits appear here before you apply them.'))));
}

/** @param {Cluster} cluster @param {string} name */
export function configScreen(cluster, name) {
  const config = cluster.Files.find(({ Kind, Name }) => Kind === 'config' && Name === name);
  if (!config) return heading('No such config', 'It may have been removed.');
  const outdated = warning(config.Outdated && `After a rollback, an earlier content is in use by ${config.Outdated.join(', ')}.`);
  return [heading(name, 'Changing a config updates the services that use it.'), outdated, loaded(load(`/configs/${config.ID}`), (value) => editor(config, value))];
}
