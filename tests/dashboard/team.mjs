// A team works through the shared dashboard. Each role deploys, edits, breaks and rolls back a stack, or is refused.

import assert from 'node:assert/strict';
import { execSync, spawn, spawnSync } from 'node:child_process';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { checkPreviews } from './previews.mjs';
import { PASSWORD, button, confirm, createToken, drive, go, inspect, link, loadImage, screens, see, share, shoal, signIn, sockets, until } from './rig.mjs';

const IMAGE = 'localhost/team:1';
const NEXT_IMAGE = 'localhost/team:2';
const MARKUP = '<img src=x>';
const FILE = `services:
  app:
    image: ${IMAGE}
    stop_grace_period: 1s
    environment:
      COLOR: red
      KEY: \${KEY}
      STATE: good
      TITLE: first
    command: [sh, -c, 'echo "${MARKUP}"; [ $$STATE = good ] || exit 3; exec sleep 1d']
    deploy:
      labels: {note: "${MARKUP}"}
      update_config: {monitor: 5s, failure_action: pause}
      rollback_config: {monitor: 1s}
`;
const SMALL_FILE = FILE.replace('${KEY}', 'none').replace('monitor: 5s', 'monitor: 1s');

const variables = (stack) => JSON.parse(shoal(`service inspect ${stack}_app`))[0].Spec.TaskTemplate.ContainerSpec.Env.join(' ');
const box = (scope, name) => scope.getByRole('textbox', { name, exact: true });
const file = (page) => box(page, 'compose.yaml');
const conflict = (page) => page.getByRole('group', { name: 'Conflict' });

async function edit(page, stack, old, now) {
  await go(page, `stacks/${stack}/files`);
  await until(`${old} in the editor`, async () => (await file(page).inputValue()).includes(old));
  await file(page).fill((await file(page).inputValue()).replace(old, now));
  await see(page.locator('ins'), now);
}

async function preview(page, stack) {
  await button(page, 'Preview changes').click();
  await button(page, `Deploy ${stack}`).waitFor();
  assert(!(await page.locator('.command').allInnerTexts()).join().includes(PASSWORD));
}

async function deploy(page, stack, result = 'The stack is deployed.') {
  await preview(page, stack);
  await button(page, `Deploy ${stack}`).click();
  await see(page, result);
}

async function lifecycle(page, stack) {
  await go(page, 'deploy');
  await box(page, 'Stack name').fill(stack);
  await box(page, 'Compose file').fill(FILE);
  await box(page, 'Variables').fill(`KEY=${PASSWORD}`);
  await deploy(page, stack);

  await edit(page, stack, 'COLOR: red', 'COLOR: green');
  await deploy(page, stack);
  const good = variables(stack);
  assert(good.includes('COLOR=green') && good.includes(PASSWORD), good);

  await edit(page, stack, 'STATE: good', 'STATE: bad');
  await deploy(page, stack, 'The command failed.');
  await link(page, 'Services').click();
  await see(page.getByRole('list', { name: 'Problems' }), `${stack}_app`);
  await button(page.getByRole('list', { name: 'Problems' }), `Roll back ${stack}`).click();
  await confirm(page, `stack rollback ${stack}`, /was rolled back/);
  assert.equal(variables(stack), good);
  await link(page, 'Files').click();
  await until('the earlier file', async () => (await file(page).inputValue()).includes('STATE: good'));
}

async function twoEditors(first, second) {
  await edit(second, 'blog', 'TITLE: first', 'TITLE: second');
  await preview(second, 'blog');
  // Without its refresh, the page can't warn in advance, so the cluster has to reject the deploy.
  await second.route('**/source', (route) => route.abort());
  await edit(first, 'blog', 'COLOR: green', 'COLOR: blue');
  await see(first, 'The token dev stored these files');
  await deploy(first, 'blog');
  await button(second, 'Deploy blog').click();
  await see(second, 'The command failed.');
  assert.match(variables('blog'), /COLOR=blue.*TITLE=first/);

  await second.unroute('**/source');
  await see(conflict(second).locator('ins'), 'COLOR: blue');
  assert.match(await file(second).inputValue(), /COLOR: green.*TITLE: second/s);
  await inspect(second, 'conflict');
  await button(second, 'Merge both changes').click();
  await deploy(second, 'blog');
  assert.match(variables('blog'), /COLOR=blue.*TITLE=second/);
}

/** The page has no stored values to compare, so a typed variable conflicts with any other deploy. */
async function twoRotations(first, second) {
  for (const [page, value] of [[second, 'mine'], [first, 'theirs']]) {
    await go(page, 'stacks/blog/files');
    await until('the last deploy', async () => (await file(page).inputValue()).includes('TITLE: second'));
    await box(page, 'Variables').fill(`KEY=${PASSWORD}-${value}`);
  }
  await deploy(first, 'blog');
  await see(conflict(second), 'may have set the same variables');
  await button(second, 'Discard my edits').click();
  assert.match(variables('blog'), /-theirs/);
}

async function editService(page) {
  await go(page, 'services/blog_app/edit');
  await box(page, 'Value of COLOR').fill('violet');
  shoal('service update --env-add TITLE=third blog_app');
  await see(conflict(page), 'Env.TITLE');
  await button(page, 'Merge both changes').click();
  // A visit to another screen keeps the draft.
  await go(page, '');
  await go(page, 'services/blog_app/edit');
  await inspect(page, 'edit-service');
  await button(page, 'Update blog_app').click();
  await see(page.getByRole('dialog'), 'environment (COLOR)');
  assert.doesNotMatch(await page.getByRole('dialog').innerText(), /violet/);
  await confirm(page, 'service update blog_app', /was updated/);
  for (const entry of [/COLOR=violet/, /TITLE=third/]) assert.match(variables('blog'), entry);
}

async function changeImage(page) {
  await go(page, 'services/blog_app/edit');
  await box(page, 'Image').fill(NEXT_IMAGE);
  await button(page, 'Update blog_app').click();
  await see(page.getByRole('dialog'), `image ${IMAGE} -> ${NEXT_IMAGE}`);
  await confirm(page, 'service update blog_app', /was updated/);
  assert.equal(shoal('service ps -f desired-state=running --format {{.Image}} blog_app'), NEXT_IMAGE);
}

/** The first file comes from standard input, so the editor has to find it a name that isn't taken. */
async function severalFiles(page) {
  mkdirSync('parts');
  writeFileSync('parts/worker.yaml', SMALL_FILE.replace('app:', 'worker:'));
  writeFileSync('compose.yaml', 'include: [parts/worker.yaml]\nservices: {app: {environment: {COLOR: pink}}}\n');
  execSync(`"$SHOAL_BIN" -H unix://${sockets[0]} stack deploy -q -c - -c compose.yaml forum`, { input: SMALL_FILE });

  await edit(page, 'forum', 'COLOR: pink', 'COLOR: teal');
  const worker = box(page, 'parts/worker.yaml');
  await worker.fill((await worker.inputValue()).replace('first', 'included'));
  assert.equal(await page.getByText(/has been changed since|stored these files/).count(), 0);
  await inspect(page, 'several-files');
  await deploy(page, 'forum');
  assert.match(variables('forum'), /COLOR=teal.*TITLE=first/);
  assert.match(shoal('service inspect forum_worker'), /TITLE=included/);
}

function commit(text) {
  writeFileSync('news/compose.yaml', text);
  execSync('git add . && git -c user.name=t -c user.email=t@example.com commit -qm change', { cwd: 'news' });
}

async function followGit({ admin: page, deployer, viewer }) {
  const url = 'git://127.0.0.1/news';
  execSync('git init -qb main news');
  commit(SMALL_FILE);
  const server = spawn('git', ['daemon', '--listen=127.0.0.1', '--reuseaddr', '--export-all', `--base-path=${process.cwd()}`], { stdio: 'ignore' });
  server.unref();
  process.on('exit', () => server.kill());
  await until('the Git server', () => spawnSync('git', ['ls-remote', url]).status === 0);
  shoal(`stack follow --every 1h --wait-timeout 90s news ${url}#main`);

  await go(page, 'stacks/news/files');
  await see(page, 'COLOR: red');
  assert.equal(await page.locator('textarea').count(), 0);

  shoal('service update --env-add COLOR=grey news_app');
  await go(page, 'stacks/news');
  await see(page, 'app was changed');
  await inspect(page, 'git-drift');
  for (const other of [viewer, deployer]) {
    await go(other, 'stacks/news');
    await see(other, 'app was changed');
  }
  assert.equal(await button(viewer, 'Sync news').count(), 0);
  await button(deployer, 'Sync news').click();
  await confirm(deployer, 'stack sync news', /was synced/);
  await see(page, /^synced$/);
  assert.match(variables('news'), /COLOR=red/);

  commit(SMALL_FILE.replace('image:', 'imag:'));
  await button(page, 'Sync news').click();
  await confirm(page, 'stack sync news', /The command failed/);
  await see(page, 'Rejected commit');
  await inspect(page, 'git-rejected');
  await see(deployer, 'unknown field services.app.imag');
  await see(viewer, /only callers who may change the whole stack/i);
}

/** The page can't tell a lost request from a lost response, so it must not report a failure. */
async function lostConnection(page) {
  await go(page, 'services/blog_app');
  await button(page, 'Restart blog_app').click();
  await page.context().setOffline(true);
  await confirm(page, 'service restart blog_app', /The result is unknown/);
  await page.context().setOffline(false);
}

async function submit(page, opener, fields, command, result) {
  await button(page, opener).click();
  for (const [name, text] of Object.entries(fields)) await box(page.getByRole('dialog'), name).fill(text);
  if (opener.startsWith('Replace')) await button(page, 'Preview').click();
  await inspect(page, opener.toLowerCase().replaceAll(' ', '-'));
  assert(!(await page.locator('dialog .command').innerText()).includes(PASSWORD));
  await confirm(page, command, result);
}

async function resources(page) {
  await go(page, 'networks');
  await submit(page, 'Create network', { Name: 'back' }, 'network create blog_back', /was created/);
  await go(page, 'secrets');
  await submit(page, 'Create secret', { Name: 'key', Content: PASSWORD }, 'secret create blog_key -', /was created/);
  await submit(page, 'Replace blog_key', { Content: `${PASSWORD}2` }, 'secret update blog_key - --if-version', /was replaced/);
  await submit(page, 'Create config', { Name: 'page', Content: MARKUP }, 'config create blog_page -', /was created/);
  await link(page, 'blog_page').click();
  await box(page, 'Content').fill('Grüße');
  await see(page.locator('del'), MARKUP);
  await button(page, 'Update blog_page').click();
  await confirm(page, 'config update blog_page', /was updated/);
  assert.throws(() => shoal('config update --if-version 1 blog_page /proc/version'), /out of sequence/);
  assert.match(shoal('config inspect --pretty blog_page'), /Grüße/);
}

async function administer(page) {
  await go(page, 'admin/tokens');
  await submit(page, 'Create token', { Name: 'guest' }, 'token create guest --role view', /cannot be shown again/);
  await submit(page, 'Remove guest', {}, 'token rm guest', /was removed/);
  await go(page, 'admin/alerts');
  await submit(page, 'Create alert', { Name: 'chat', 'Webhook URL': `http://127.0.0.1:9/${PASSWORD}` }, 'alert add chat --url -', /was created/);
  await submit(page, 'Remove chat', {}, 'alert rm chat', /was removed/);
  await go(page, 'nodes');
  await submit(page, 'Add a node', {}, 'swarm join-token worker', /swarm join --token/);
  await link(page, 'h3').click();
  await submit(page, 'Edit labels', { 'Labels of h3': `note=${MARKUP}` }, 'node update h3 --label-add', /were saved/);
  await see(page.locator('dd'), MARKUP);
}

/** No screen may request anything that the role can't read. */
async function browse(page) {
  const denied = [];
  page.on('response', (response) => response.status() === 403 && denied.push(response.url()));
  for (const [name, path] of screens('blog_app')) {
    await go(page, path);
    if (name === 'logs' || name === 'settings') await see(page, MARKUP);
    assert.equal(await page.locator('img').count(), 0, name);
    if (name === 'web') assert.equal(await page.getByRole('row', { name: /\/ui\/\S* 200 / }).count(), 0);
    assert.deepEqual(denied, [], name);
  }

  await go(page, 'services/blog_app/logs');
  const [download] = await Promise.all([page.waitForEvent('download'), button(page, 'Download').click()]);
  assert(readFileSync(await download.path(), 'utf8').includes(`| ${MARKUP}\n`));
}

/** The page offers no way to change the stack, and the cluster refuses the command that a button would send. */
async function refused(page, stack) {
  const before = variables(stack);
  for (const path of [`stacks/${stack}/files`, `stacks/${stack}/history`, `services/${stack}_app/edit`, 'admin']) {
    await go(page, path);
    assert.equal(await page.locator('textarea, .heading button').count(), 0, path);
  }
  await see(page, 'No access');

  const files = [{ name: 'compose.yaml', content: FILE }];
  for (const words of [['stack', 'rollback', stack], ['stack', 'deploy', stack, '-c', 'compose.yaml']]) {
    const run = await page.evaluate(async ([words, inputs]) => {
      const { execute } = await import(new URL('changes.js', document.querySelector('script').src));
      const run = { output: '', code: null };
      return execute(run, words, inputs).then(() => run);
    }, [words, { files }]);
    assert.match(run.output, /permission denied/i);
  }
  assert.equal(variables(stack), before);
}

for (const image of [IMAGE, NEXT_IMAGE]) loadImage(image);
await drive(async ({ page, newPage }) => {
  const address = await share(page);
  const person = async (name, options) => signIn(await newPage(), address, createToken(name, options));
  const admin = await person('ada', '--role admin');
  const deployer = await person('dev', '--role deploy --stack blog');
  const viewer = await person('vic', '--role view');

  await lifecycle(admin, 'wiki');
  await lifecycle(deployer, 'blog');
  await twoEditors(admin, deployer);
  await twoRotations(admin, deployer);
  await editService(deployer);
  await changeImage(deployer);
  await severalFiles(admin);
  const others = { admin, deployer: await person('gia', '--role deploy --stack news --stack bank'), viewer };
  await followGit(others);
  await checkPreviews(others);
  await lostConnection(admin);
  await resources(deployer);
  await administer(admin);
  for (const page of [admin, deployer, viewer]) await browse(page);
  await refused(viewer, 'blog');
  await refused(deployer, 'wiki');

  await button(admin, 'Sign out').click();
  await button(admin, 'Sign in').waitFor();
  shoal('token rm vic');
  await see(viewer, 'Your session has ended');
});
