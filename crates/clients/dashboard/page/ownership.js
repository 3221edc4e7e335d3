// Which stack a network, secret or config belongs to. A deploy token can only change its own.

import { session } from './api.js';
import { OBJECT_NAME, STACK_NAME, field, option } from './forms.js';
import { covers, isAdmin, mayDeploy } from './roles.js';
import { load } from './store.js';

const STACK_LABEL = 'com.docker.stack.namespace';

/** @param {string} kind @param {string} id */
export function isOwn(kind, id) {
  if (!mayDeploy() || isAdmin()) return mayDeploy();
  const object = load(`/${kind}s`).value?.find((/** @type {any} */ one) => (one.ID ?? one.Id) === id);
  const stack = (object?.Spec ?? object)?.Labels?.[STACK_LABEL];
  return Boolean(stack) && covers(stack);
}

/** The part of a form that names a new object. */
export function naming() {
  const form = { name: '', stack: session.stacks?.find((stack) => !stack.endsWith('*')) ?? '' };
  const hint = `${isAdmin() ? 'Optional. ' : ''}The name gets the stack's prefix, and removing the stack removes this too.`;
  return {
    name: () => (form.stack && `${form.stack}_`) + (form.name || 'NAME'),
    label: () => option('--label', form.stack && `${STACK_LABEL}=${form.stack}`),
    fields: () => [field('Name', form, 'name', OBJECT_NAME), field('Stack', form, 'stack', { ...STACK_NAME, required: !isAdmin(), hint })],
  };
}
