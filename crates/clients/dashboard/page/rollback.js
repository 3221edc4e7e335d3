// The dialog that rolls a stack back.
//
// It loads the difference once, and its command names the versions that it shows. If someone else
// changes the stack in the meantime, the cluster rejects the command.

import { messageOf, request } from './api.js';
import { h } from './dom.js';
import { checkbox, option } from './forms.js';
import { update } from './store.js';
import { loaded, warning } from './widgets.js';

/** @typedef {Remote<RollbackPreview> & { isForced: boolean }} Form */

const PREVIEW_TIMEOUT_MS = 30_000;

/** @type {(stack: string, route: string) => Promise<Response>} */
const read = (stack, route) => request(`/shoal/stacks/${encodeURIComponent(stack)}/${route}`,
  { signal: AbortSignal.timeout(PREVIEW_TIMEOUT_MS) });

/** @type {(form: Form, stack: string, to?: number) => Promise<void>} */
async function loadPreview(form, stack, to) {
  update(form, { value: undefined, error: undefined, isForced: false });
  try {
    const answer = await read(stack, to ? `rollback?to=${to}` : 'rollback');
    update(form, { value: await answer.json() });
  } catch (error) {
    update(form, { error: messageOf(error) });
  }
}

/** @type {(form: Form, preview: RollbackPreview) => Child} */
function difference(form, { To, HasFailed, Services, Warnings }) {
  const target = To ? `deploy ${To}` : 'its state before the last deploy';
  return [
    h('p', {}, `The stack will return to ${target}. Data in volumes is not rolled back.`),
    Services.map(({ Name, Changes }) =>
      h('div.diff.summary', { key: Name },
        h('b', {}, Name), Changes.map((line) => h('span', {}, line)))),
    !Services.length && h('p.soft', {}, 'No service will change.'),
    Warnings.map(warning),
    HasFailed && [
      warning('That version failed when it was deployed, and will probably fail again.'),
      checkbox('Roll back to the failed version anyway', form, 'isForced'),
    ],
  ];
}

/**
 * Without `to`, the managers choose the deploy to return to.
 * @type {(stack: string, to?: number) => import('./changes.js').Change}
 */
export function rollBackStack(stack, to) {
  /** @type {Form} */
  const form = { isForced: false };
  return {
    verb: 'Roll back',
    name: to ? `${stack} to deploy ${to}` : stack,
    result: () => (form.value?.Services.length ? `${stack} was rolled back.` : 'No service has changed.'),
    prepare: () => loadPreview(form, stack, to),
    isBlocked: () => !form.value || (form.value.HasFailed && !form.isForced),
    words: () => [
      'stack', 'rollback', stack,
      ...option('--to', String(form.value?.To ?? to ?? '')),
      ...option('--if-version', String(form.value?.Version ?? '')),
      ...option('--force', form.isForced && Boolean(form.value?.To)),
    ],
    effect: () => loaded(form, (preview) => difference(form, preview)),
  };
}
