// Signing in to a shared dashboard, and out of it.

import { messageOf, request, session, signIn, signOut } from './api.js';
import { h } from './dom.js';
import { update, use } from './store.js';
import { bound, prose, warning } from './widgets.js';

const form = { token: '', error: '', isBusy: false };
const leaving = { error: '' };
const ERROR_MS = 10_000;

/** These routes are in the API, one directory above the page, and need no session.
 * @type {(path: string, body?: object) => Promise<any>} */
const ask = async (path, body) => (await request(`./shoal/sign-in${path}`, { body })).json();
const urlSafe = (/** @type {Uint8Array} */ bytes) => btoa(String.fromCharCode(...bytes)).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
const random = () => urlSafe(crypto.getRandomValues(new Uint8Array(32)));
const providers = () => use('providers', { names: /** @type {string[]} */ ([]) }, (state) => ask('').then((names) => update(state, { names }), () => {})).names;

/** Only this tab has the state and PKCE's verifier, so no link can sign anyone in. @param {string} Provider */
async function beginSignIn(Provider) {
  const [State, Verifier] = [random(), random()];
  const Challenge = urlSafe(new Uint8Array(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(Verifier))));
  sessionStorage.signIn = JSON.stringify({ Provider, State, Verifier, hash: location.hash });
  location.assign((await ask('/begin', { Provider, State, Challenge })).URL);
}

/** Takes the code with which the provider has sent the browser back, if there is one. */
export async function finishSignIn() {
  const result = new URLSearchParams(location.hash.slice(1));
  if (!result.has('state')) return;
  const { State, hash, ...proof } = JSON.parse(sessionStorage.signIn ?? '{}');
  sessionStorage.removeItem('signIn');
  history.replaceState(null, '', hash || '#/');

  const Code = result.get('code');
  if (result.get('state') !== State) form.error = 'This sign-in began in another tab. Sign in again.';
  else if (!Code) form.error = `Cannot sign in: ${result.get('error')}`;
  else form.error = await ask('/finish', { ...proof, Code }).then(({ Token }) => signIn(Token)).then(() => '', messageOf);
}

/** @param {string} name */
const providerButton = (name) =>
  h('button.primary', { type: 'button', onclick: () => beginSignIn(name).catch((error) => update(form, { error: messageOf(error) })) }, `Sign in with ${name}`);

/** @param {Event} event */
async function onsubmit(event) {
  event.preventDefault();
  if (form.isBusy) return;
  const token = form.token.trim();
  if (!/^[!-~]+$/.test(token)) return update(form, { error: 'This is not a token. Paste it exactly as you received it.' });

  update(form, { isBusy: true, error: '' });
  const error = await signIn(token).then(() => (session.token ? '' : 'To continue with another name or role, reload the page. That discards your edits.'), messageOf);
  update(form, { token: '', error, isBusy: false });
}

export const signInScreen = () =>
  h('main.signin', {}, h('form.panel.stack', { onsubmit },
    h('span.brand', {}, h('span.fish'), 'Shoal'),
    h('h1', {}, 'Sign in'),
    h('p.soft', {}, session.name ? `Your session has ended. If ${session.name} still has access, sign in again to continue where you left off.` : location.host),
    warning(form.error),
    providers().map(providerButton),
    h('label.field', {}, 'Token', h('input', {
      type: 'password', required: true, autocomplete: 'current-password', ...bound(form, 'token'),
      created: (/** @type {HTMLElement} */ field) => field.focus(),
    })),
    h('button.primary', {}, form.isBusy ? 'Signing in…' : 'Sign in'),
    h('small', {}, prose('An administrator can create a token for you with `shoal token create`.'))));

/** @param {unknown} error */
function showSignOutError(error) {
  update(leaving, { error: `Cannot sign out: ${messageOf(error)}` });
  setTimeout(() => update(leaving, { error: '' }), ERROR_MS);
}

export const account = () =>
  h('footer.between', {},
    h('small', {}, `Signed in as ${session.name} (${session.role}${session.stacks ? ` for ${session.stacks.join(', ')}` : ''})`),
    warning(leaving.error),
    h('button', { onclick: () => signOut().catch(showSignOutError) }, 'Sign out'));
