// Signing in to a shared dashboard, and out of it.

import { messageOf, session, signIn, signOut } from './api.js';
import { h } from './dom.js';
import { update } from './store.js';
import { bound, prose, warning } from './widgets.js';

const form = { token: '', error: '', isBusy: false };
const leaving = { error: '' };

/** @param {Event} event */
async function onsubmit(event) {
  event.preventDefault();
  if (form.isBusy) return;
  const token = form.token.trim();
  if (!/^[!-~]+$/.test(token)) return update(form, { error: 'This is not a token. Paste it exactly as you received it.' });

  update(form, { isBusy: true, error: '' });
  const error = await signIn(token).then(() => '', messageOf);
  update(form, { token: '', error, isBusy: false });
}

export const signInScreen = () =>
  h('main.signin', {}, h('form.panel.stack', { onsubmit },
    h('span.brand', {}, h('span.fish'), 'Shoal'),
    h('h1', {}, 'Sign in'),
    h('p.soft', {}, session.name ? `Your session has ended. Sign in as ${session.name} again to continue where you left off.` : location.host),
    warning(form.error),
    h('label.field', {}, 'Token', h('input', {
      type: 'password', required: true, autocomplete: 'current-password', ...bound(form, 'token'),
      created: (/** @type {HTMLElement} */ field) => field.focus(),
    })),
    h('button.primary', {}, form.isBusy ? 'Signing in…' : 'Sign in'),
    h('small', {}, prose('An administrator can create a token for you with `shoal token create`.'))));

export const account = () =>
  h('footer.between', {},
    h('small', {}, `Signed in as ${session.name} (${session.role}${session.stacks ? ` for ${session.stacks.join(', ')}` : ''})`),
    warning(leaving.error),
    h('button', { onclick: () => signOut().catch((error) => update(leaving, { error: `Cannot sign out: ${messageOf(error)}` })) }, 'Sign out'));
