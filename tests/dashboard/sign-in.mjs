// People sign in through the npm package oidc-provider, with the dashboard and with the CLI.

import assert from 'node:assert/strict';
import { generateKeyPairSync } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { ADMIN, API, auditLines, change, fails, run, serveApi, succeeds } from './remote.mjs';
import { button, drive, go, inspectWidths, require, see, share, until } from './rig.mjs';

const { Provider } = require('oidc-provider');
const ISSUER = 'http://127.0.0.1:9000';
const SECRET = 'a secret: 100% +odd';
const PEOPLE = {
  ann: { email: 'Ann@example.com', email_verified: true, groups: ['dev'] },
  eve: { email: 'eve@example.com', email_verified: false, groups: ['guests'] },
};

/** Each provider has a new signing key. */
const newProvider = () => new Provider(ISSUER, {
  clients: [{ client_id: 'shoal', client_secret: SECRET, redirect_uris: [`${API}/shoal/sign-in/callback/corp`] }],
  claims: { email: ['email', 'email_verified'], groups: ['groups'], profile: ['name'] },
  pkce: { required: () => true },
  jwks: { keys: [generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ format: 'jwk' })] },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...PEOPLE[sub] }) }),
}).callback();

let provider = newProvider();
const server = createServer((request, response) => provider(request, response)).listen(9000, '127.0.0.1');

/** The provider's own pages ask for a web font, which no test host can fetch. */
async function atProvider(page, person, open) {
  await page.route(/fonts\./, (route) => route.abort());
  await open();
  await page.locator('[name=login]').fill(person);
  await page.locator('[name=password]').fill('any');
  await button(page, 'Sign-in').click();
  await button(page, 'Continue').click();
}

async function withCli(page, person) {
  const login = run({}, 'auth login --no-browser');
  let prompt = '';
  login.child.stderr.on('data', (piece) => { prompt += piece; });
  const link = () => /(http\S+)\s/.exec(prompt)?.[1];
  await until('the link to open', link);
  const url = new URL(link());

  const port = url.searchParams.get('state').split('~')[1];
  assert.match(await (await fetch(`http://127.0.0.1:${port}/?state=forged&code=x`)).text(), /not the sign-in/);
  await atProvider(page, person, () => page.goto(url.href));
  return (await login).text;
}

await drive(async ({ page, newPage }) => {
  await serveApi();
  writeFileSync('secret', `${SECRET}\n`);
  await fails(ADMIN, 'auth provider set corp --issuer http://127.0.0.1:9001 --client-id shoal', /--issuer/);
  await succeeds(ADMIN, `auth provider set corp --issuer ${ISSUER} --client-id shoal --client-secret-file secret --scope groups`);
  await succeeds(ADMIN, 'auth rule create developers --provider corp --claim groups=dev --grant deploy:staging');
  await succeeds(ADMIN, 'auth rule create staff --provider corp --claim email=*@example.com --grant view');

  assert.match(await withCli(await newPage(), 'eve'), /no rule admits corp\/eve: the claim email is missing, or isn't verified/);
  assert.match(await withCli(await newPage(), 'ann'), /Signed in as corp\/ann@example.com \(deploy:staging view\)/);
  await succeeds({}, change('staging', 'a'));
  await fails({}, change('production', 'a'), /Permission denied/);
  await fails({}, 'auth rule ls', /Permission denied/);
  assert.equal(await succeeds(ADMIN, 'token ls -q'), '');

  provider = newProvider();
  const address = await share(page);
  await page.goto(`${address}#state=forged&code=x`);
  await page.reload();
  await see(page, 'began in another tab');
  await atProvider(page, 'ann', () => button(page, 'Sign in with corp').click());
  await see(page, 'Signed in as corp/ann@example.com');
  await go(page, 'audit');
  await see(page, 'config staging_a');
  assert(!(await page.locator('table').innerText()).includes('developers'), 'she only sees her own stacks');
  await inspectWidths(page, 'audit');

  assert.equal((await succeeds(ADMIN, 'auth session ls -q')).split('\n').length, 2);
  await succeeds(ADMIN, 'auth session end ann@example.com');
  await fails({}, 'service ls', /shoal auth login/);
  await button(page, 'Sign in with corp').waitFor();

  await withCli(await newPage(), 'ann');
  await succeeds(ADMIN, 'auth rule rm developers');
  await fails({}, 'service ls', /not valid/);
  assert.match(await withCli(await newPage(), 'ann'), /\(view\)/);

  provider = (_, response) => response.writeHead(503).end();
  await fails(ADMIN, `auth provider set corp --issuer ${ISSUER} --client-id shoal`, /status 503/);
  await fails(ADMIN, 'status', /sign-ins through provider corp may fail/);
  await succeeds({}, 'service ls');
  await succeeds({}, 'auth logout');
  assert.equal(await succeeds(ADMIN, 'auth session ls -q'), '');
  provider = newProvider();
  await until('the all-clear', async () => !(await run(ADMIN, 'status')).text.includes('corp'));

  const trail = JSON.stringify(await auditLines('--since 1h'));
  assert(trail.includes('no rule admits corp/eve') && trail.includes('"sign in"') && !trail.includes(SECRET), trail);
}).finally(() => server.close().closeAllConnections());
