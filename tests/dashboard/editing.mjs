// Breaks a stack in the editor, reads the cause, rolls back and edits again. The stack was deployed
// from a shell with a password, an env file and a relative bind mount, and nobody enters them again.

import assert from 'node:assert/strict';
import { mkdirSync, writeFileSync } from 'node:fs';
import { PASSWORD, button, confirm, go, inspectWidths, link, see, shoal, until } from './rig.mjs';

const TOKEN = 'only-in-the-file';
const CAUSE = 'cat: can\'t open \'/www/gone.html\'';
const FILE = `services:
  app:
    image: shop/app:2.14
    command: [sh, -c, 'cat /www/$$PAGE && exec httpd -f -h /www', '\${PASSWORD}']
    environment: {PAGE: index.html, URL: "db://ada:\${PASSWORD}@db"}
    env_file: app.env
    volumes: ["./html:/www"]
    stop_grace_period: 100ms
    deploy:
      labels: {shoal.http: "notes.internal:80"}
      update_config: {monitor: 2s}
      rollback_config: {monitor: 1s}
  mail:
    image: shop/app:2.14
    command: [sh, -c, 'echo mail is ready; exec sleep 1d']
    deploy: {update_config: {monitor: 100ms}}
`;

const spec = () => JSON.parse(shoal('service inspect notes_app'))[0].Spec.TaskTemplate.ContainerSpec;
const file = (page) => page.getByRole('textbox', { name: 'notes.yaml' });

async function preview(page, text) {
  await file(page).fill(text);
  await button(page, 'Preview changes').click();
}

async function lookAround(page) {
  await go(page, 'stacks');
  await link(page, 'notes').click();
  await see(page.getByRole('heading'), /^notes$/);
  assert.equal(await link(page, 'notes.internal').getAttribute('href'), 'https://notes.internal');

  await link(page, 'Logs').click();
  await see(page.getByRole('log'), /notes_app\.1@h\d my notes/);
  await see(page.getByRole('log'), /notes_mail\.1@h\d mail is ready/);
  await inspectWidths(page, 'stack-logs');

  shoal('exec notes_mail.1 sh -c', '(echo NEEDLE [1]; seq 9000 9900) >/proc/1/fd/1');
  await see(page.getByRole('log'), /9900$/);
  await button(page, 'Earlier lines').click();
  await see(page.getByRole('log'), /9601$/);
  await page.getByLabel('Search the log').fill('needle [1');
  await see(page.getByRole('log').locator('mark'), 'NEEDLE [1');
}

async function breakByEdit(page) {
  await link(page, 'Files').click();
  await preview(page, FILE.replace('    deploy:\n', '$&      resources: {limits: {memory: 512}}\n'));
  await see(page.getByRole('alert'), /^Line 10: .*memory.*512m/);
  assert.equal(await page.locator('.mark').evaluate((mark) => mark.style.translate), '0px 180px');
  await inspectWidths(page, 'editor-error');

  await preview(page, FILE.replace('index.html', 'gone.html'));
  await button(page, 'Deploy notes').click();
  await see(page, 'The command failed.');
  await see(page.getByRole('group', { name: 'Command output' }), CAUSE);
  await inspectWidths(page, 'editor-failed');
}

async function readCauseAndRollBack(page) {
  await link(page, 'Services').click();
  const problems = page.getByRole('list', { name: 'Problems' });
  await see(problems, CAUSE);
  assert.equal((await page.locator('main').innerText()).split(CAUSE).length, 2, 'it appears once');
  await inspectWidths(page, 'stack-cause');

  await button(problems, 'Roll back notes').click();
  await see(page.getByRole('dialog').locator('.diff'), 'PAGE');
  await inspectWidths(page, 'stack-rollback');
  await confirm(page, /stack rollback notes --to 1 --if-version \d+$/, /notes was rolled back/);
  assert(spec().Env.includes('PAGE=index.html'));
}

async function returnToFailedDeploy(page) {
  await link(page, 'History').click();
  const entries = page.getByRole('list', { name: 'History' }).getByRole('listitem');
  await see(entries.first(), /Rolled back to deploy 1 by root, .* ago/);
  assert.match(await entries.nth(1).innerText(), /Deploy 2\s+failed\s+Deployed by root.*app/s);
  await inspectWidths(page, 'stack-history');

  const dialog = page.getByRole('dialog');
  await button(page, 'Roll back notes to deploy 2').click();
  await see(dialog, 'That version failed');
  assert(await button(dialog, 'Roll back').isDisabled());
  await inspectWidths(page, 'stack-rollback-failed');

  // Someone else deploys while the dialog is open, so its difference no longer holds.
  await dialog.getByRole('checkbox').check();
  shoal('stack deploy -d --resolve-image never -c notes.yaml -c more.yaml notes');
  await confirm(page, /--to 2 --if-version \d+ --force$/, /The command failed.*changed/s);
  assert(spec().Env.includes('PAGE=index.html'));
}

async function editAgain(page) {
  await link(page, 'Files').click();
  await page.getByRole('textbox', { name: 'more.yaml' }).waitFor();
  await until('the file that works', async () => (await file(page).inputValue()) === FILE);
  await preview(page, FILE.replace('app.env', '[app.env, new.env]'));
  await see(page.getByRole('alert'), /^Line 6: .*no such file: new.env/);
  await page.getByRole('textbox', { name: 'new.env' }).fill('MODE=new');
  await preview(page, FILE.replace('app.env', '[app.env, new.env]').replace('-f -h', '-fv -h'));
  await see(page, /-fv -h.*"\$\{PASSWORD\}"\]/);
  await inspectWidths(page, 'editor-preview');
  await button(page, 'Deploy notes').click();
  await see(page, 'The stack is deployed.');

  const { Args, Env, Mounts } = spec();
  assert.equal(Args.at(-1), PASSWORD);
  assert.deepEqual(Env, ['MODE=new', 'PAGE=index.html', `TOKEN=${TOKEN}`, `URL=db://ada:${PASSWORD}@db`]);
  assert.equal(Mounts[0].Source, `${process.cwd()}/html`);
}

async function keepOthersVariables(page) {
  const variables = page.getByRole('textbox', { name: 'Variables' });
  await variables.fill('PASSWORD=mine');
  await page.getByLabel('Expires after').fill('3d');
  await see(page, 'The stack will be removed after 3d.');
  writeFileSync('notes.yaml', await file(page).inputValue());
  writeFileSync('new.env', 'MODE=theirs\n');
  shoal('stack deploy -d --resolve-image never -c notes.yaml -c more.yaml notes');
  await see(page.getByRole('group', { name: 'Conflict' }), 'may have set the same variables');

  await button(page, 'Discard my edits').click();
  await until('an empty form', async () => (await variables.inputValue()) + (await page.getByLabel('Expires after').inputValue()) === '');
}

export async function checkEditing(page) {
  mkdirSync('html');
  writeFileSync('html/index.html', 'my notes\n');
  writeFileSync('notes.yaml', FILE);
  writeFileSync('more.yaml', 'services: {mail: {deploy: {labels: {team: post}}}}\n');
  writeFileSync('app.env', `TOKEN=${TOKEN}\n`);
  shoal('stack deploy --resolve-image never -c notes.yaml notes');

  // A stream has no body to read. Those are the logs and events, which the page shows as they are.
  const responses = [];
  const record = (request) => responses.push(request.response().then((response) => response.text()).catch(() => ''));
  page.on('requestfinished', record);
  for (const step of [lookAround, breakByEdit, readCauseAndRollBack, returnToFailedDeploy, editAgain, keepOthersVariables]) await step(page);
  page.off('requestfinished', record);

  const received = await Promise.all(responses);
  assert(received.some((text) => text.includes('HasInputs')), 'the responses were recorded');
  assert.deepEqual(received.filter((text) => text.includes(PASSWORD) || text.includes(TOKEN)), []);
}
