// A shop on the test's cluster, `shoal ui`, and Chromium before it.
// tests/integration/tests/cluster/page.rs starts the scripts that use this.

import assert from 'node:assert/strict';
import { execFileSync, execSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';

export const root = fileURLToPath(new URL('../../', import.meta.url));
export const sockets = JSON.parse(process.env.SOCKETS);
export const PASSWORD = 'never-on-the-page';
export const require = createRequire(`${root}target/page/`);
const env = { ...process.env, PASSWORD, SHOAL_HOST: `unix://${sockets[0]}` };
const PATIENCE_MS = 90_000;

export const shoal = (line, ...more) =>
  execFileSync(env.SHOAL_BIN, [...line.split(' '), ...more], { env, encoding: 'utf8', stdio: 'pipe' }).trim();

export async function until(what, holds) {
  for (const begun = Date.now(); !(await holds()); await sleep(200)) assert(Date.now() - begun < PATIENCE_MS, `waited in vain for ${what}`);
}

export function loadImage(name) {
  execSync('rm -rf image && mkdir -p image/bin && cp /bin/busybox image/bin && "$PWD/image/bin/busybox" --install image/bin && tar -C image -cf files.tar .');
  shoal('import files.tar', name);
  shoal('image save -o image.tar', name);
  for (const socket of sockets.slice(1)) shoal('-H', `unix://${socket}`, 'image', 'load', '-i', 'image.tar');
}

export function deployShop() {
  loadImage('shop/app:2.14');
  shoal('stack deploy --resolve-image never --wait-timeout 2m shop -c', `${root}tests/dashboard/shop.yml`);
}

export const breakCheckout = () => shoal('service update -d --env-add DATABASE=db-next shop_checkout');

export const button = (scope, name) => scope.getByRole('button', { name, exact: true });
export const link = (scope, name) => scope.getByRole('link', { name, exact: true }).first();
export const see = (scope, text) => scope.getByText(text).filter({ visible: true }).first().waitFor();
export const screenshot = (page, name) => page.screenshot({ path: `${root}target/test-logs/page/${name}.png`, fullPage: true, caret: 'initial' });

export async function settled(page) {
  await page.evaluate(async () => { for (const _ of [1, 2]) await new Promise(requestAnimationFrame); });
  await until('the data', async () => (await page.locator('h1').count()) && !(await page.locator('[aria-busy]').count()));
}

export async function go(page, path) {
  await page.evaluate((hash) => location.hash === hash || new Promise((done) => {
    addEventListener('hashchange', done, { once: true });
    location.hash = hash;
  }), `#/${path}`);
  await settled(page);
}

/** Turns the shared dashboard on, opens it in `page`, and returns its address. */
export async function share(page) {
  shoal('swarm update --api-name', env.ADDRESS);
  shoal('swarm update --dashboard on');
  const address = `https://${env.ADDRESS}/ui/`;
  await until('the shared dashboard', () => page.request.get(address).then((response) => response.ok(), () => false));
  await page.goto(address);
  return address;
}

export const createToken = (name, options) => shoal(`token create ${name} ${options}`);

export async function signIn(page, address, token) {
  await page.goto(address);
  await page.getByLabel('Token').fill(token);
  await page.keyboard.press('Enter');
  await button(page, 'Sign out').waitFor();
  return page;
}

/** The paths of all screens, with a service and a node. */
export const screens = (service) => Object.entries({
  overview: '', node: `nodes/${shoal('node inspect -f {{.ID}} h3')}`,
  tokens: 'admin/tokens', sessions: 'admin/sessions', alerts: 'admin/alerts', audit: 'audit',
  ...Object.fromEntries(['services', 'logs', 'history', 'files'].map((tab) => [`stack-${tab}`, `stacks/${service.split('_')[0]}/${tab}`])),
  ...Object.fromEntries(['stacks', 'nodes', 'containers', 'images', 'networks', 'web', 'volumes', 'secrets', 'deploy'].map((name) => [name, name])),
  ...Object.fromEntries(['tasks', 'logs', 'shell', 'events', 'change', 'versions', 'edit', 'settings'].map((tab) => [tab, `services/${service}/${tab}`])),
});

const fitsWidth = (page) => page.evaluate(() => document.documentElement.scrollWidth <= innerWidth);

/** Keeps a picture; axe must find nothing, nothing may stick out at the side, and no name may break. */
export async function inspect(page, name) {
  await settled(page);
  await screenshot(page, name);
  if (!(await page.evaluate(() => 'axe' in window))) await page.evaluate(require('axe-core').source);
  const findings = await page.evaluate(async () => (await axe.run({ resultTypes: ['violations'], preload: false }))
    .violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`));
  assert.deepEqual(findings, [], name);
  assert(await fitsWidth(page), `${name} is too wide`);
  const broken = await page.locator('td :is(a, .name)').evaluateAll((all) =>
    all.filter((one) => new Set([...one.getClientRects()].map(({ top }) => top)).size > 1).map((one) => one.textContent));
  assert.deepEqual(broken, [], `${name} breaks names`);
}

/** Keeps a picture at phone width too. To save time, axe only checks the desktop's. */
export async function inspectWidths(page, name) {
  await page.setViewportSize({ width: 390, height: 800 });
  await settled(page);
  await screenshot(page, `${name}-phone`);
  assert(await fitsWidth(page), `${name} is too wide for a phone`);

  await page.setViewportSize({ width: 1280, height: 800 });
  await inspect(page, `${name}-desktop`);
}

/** Confirms the open dialog, which must show `command`, and waits for `result`. */
export async function confirm(page, command, result) {
  const dialog = page.getByRole('dialog');
  await see(dialog.locator('.command'), command);
  await dialog.locator('.primary').click();
  await dialog.locator('.outcome:not(.soft)').waitFor();
  assert.match(await dialog.innerText(), result);
  await button(dialog, 'Close').click();
  await page.locator('dialog').waitFor({ state: 'detached' });
}

/** Runs `steps` with an open page. An exception of the page, or a breach of its policy, fails them. */
export async function drive(steps, command = [env.SHOAL_BIN, 'ui', '--no-browser']) {
  const executablePath = execSync('command -v chromium', { encoding: 'utf8' }).trim();
  const browser = await require('playwright-core').chromium.launch({ executablePath, args: ['--disable-gpu', '--no-proxy-server'] });
  const server = spawn(command[0], command.slice(1), { env, stdio: ['ignore', 'pipe', 'inherit'] });
  const errors = [];
  async function newPage() {
    // The shared dashboard's certificate comes from the test cluster's own CA.
    const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, ignoreHTTPSErrors: true });
    page.setDefaultTimeout(PATIENCE_MS);
    page.on('pageerror', (error) => errors.push(error.stack));
    page.on('console', (message) => /Content Security/.test(message.text()) && errors.push(message.text()));
    return page;
  }

  const page = await newPage();
  try {
    const [address] = await once(createInterface(server.stdout), 'line', { signal: AbortSignal.timeout(PATIENCE_MS) });
    await page.goto(address);
    await steps({ page, newPage, browser, address, server });
    assert.deepEqual(errors, []);
  } catch (error) {
    console.error(...errors);
    for (const [index, open] of browser.contexts().flatMap((context) => context.pages()).entries()) {
      console.error(open.url(), await open.locator('body').innerText());
      await screenshot(open, `failure-${index}`);
    }
    throw error;
  } finally {
    server.kill();
    await browser.close();
  }
}
