// Two people work on one stack. Each dialog shows the managers' preview, and no screen gets a stored value.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { PASSWORD, button, confirm, go, inspectWidths, link, see, shoal } from './rig.mjs';

const FILE = `services:
  postgres:
    image: localhost/team:1
    command: [sh, -c, '[ "$$(cat /run/secrets/key)" != bad ] && exec sleep 1d', '\${PASSWORD}']
    environment: {MODE: a, DEBUG: "\${DEBUG}", OWNER: "\${OWNER}"}
    secrets: [key]
    volumes: [/scratch, "data:/data"]
    stop_grace_period: 100ms
    deploy: {update_config: {monitor: 2s}, rollback_config: {monitor: 1s}}
secrets: {key: {file: key}}
volumes: {data: }
`;

const box = (scope, name) => scope.getByRole('textbox', { name, exact: true });
const previewIn = (page) => page.getByRole('dialog').getByRole('group', { name: 'Preview' });
const key = () => shoal('exec bank_postgres cat /run/secrets/key');

function deployFromShell(mode, content) {
  writeFileSync('bank.yaml', FILE.replace('MODE: a', `MODE: ${mode}`));
  writeFileSync('bank.env', 'DEBUG=true\nOWNER=postgres\n');
  writeFileSync('key', content);
  shoal('stack deploy --env-file bank.env -c bank.yaml bank');
}

async function rollBackBesideAnEdit({ deployer, admin, viewer }) {
  await go(viewer, 'services/bank_postgres/change');
  await see(viewer.getByRole('list', { name: 'Changes' }), 'environment (MODE)');

  await go(deployer, 'services/bank_postgres');
  await button(deployer, 'Roll back bank_postgres').click();
  await see(previewIn(deployer), 'secret bank_key');
  await inspectWidths(deployer, 'preview-rollback');

  await go(admin, 'services/bank_postgres/edit');
  await box(admin, 'Value of OWNER').fill('ada');
  await button(admin, 'Update bank_postgres').click();
  await see(previewIn(admin), 'environment (OWNER)');
  await confirm(admin, 'service update bank_postgres', /was updated/);

  await button(deployer.getByRole('dialog'), 'Roll back').click();
  await see(deployer.getByRole('dialog'), 'The effect has changed');
  await see(previewIn(deployer), 'environment (OWNER)');
  assert.match(shoal('service inspect bank_postgres'), /OWNER=ada/);
  await deployer.keyboard.press('Escape');

  await link(deployer, 'Versions').click();
  await button(deployer, 'Roll back bank_postgres to version 1').click();
  await confirm(deployer, '--to 1', /is back at version 1/);
  assert.equal(key(), 'first');
  await go(admin, 'secrets');
  await see(admin, 'earlier content in bank_postgres');
}

async function replaceWithBadSecret({ deployer }) {
  await go(deployer, 'secrets');
  await button(deployer, 'Replace bank_key').click();
  await box(deployer, 'Content').fill('bad');
  await button(deployer, 'Preview').click();
  await see(previewIn(deployer), '~ service bank_postgres');
  await confirm(deployer, 'secret update bank_key', /The command failed.*bank_key was replaced/s);
  deployFromShell('a', 'third');
}

async function slipInCommand({ deployer, admin, viewer }) {
  await go(admin, 'deploy');
  await box(admin, 'Stack name').fill('bank');
  await see(admin, 'This stack exists.');
  await box(admin, 'Compose file').fill(FILE.replace(/ {4}command:.*/, '    read_only: true'));
  await button(admin, 'Preview changes').click();
  for (const line of ['~ service bank_postgres', 'ReadOnly: null -> true', /"\$\{PASSWORD\}"\] -> null/]) await see(admin, line);
  await box(admin, 'Compose file').fill('');

  await go(deployer, 'stacks/bank/files');
  await box(deployer, 'bank.yaml').fill(FILE.replace(/command:.*/, () => 'command: ["server --password ${PASSWORD}"]'));
  await button(deployer, 'Preview changes').click();
  await button(deployer, 'Deploy bank').click();
  await see(deployer, 'The command failed.');
  for (const page of [admin, viewer]) {
    for (const path of ['', 'stacks/bank', 'services/bank_postgres']) {
      await go(page, path);
      await see(page, 'server --password ${PASSWORD}');
    }
  }
}

async function removeWhileEditing({ deployer, admin }) {
  await box(deployer, 'bank.yaml').fill('# not saved yet');
  shoal('service create -d --name outside --secret bank_key localhost/team:1 sleep 1d');
  await go(admin, 'stacks/bank');
  await button(admin, 'Remove bank').click();
  for (const line of ['volume bank_data: Kept', /secret bank_key stays.*outside/]) await see(previewIn(admin), line);
  await inspectWidths(admin, 'preview-removal');

  shoal('service rm outside');
  await button(admin.getByRole('dialog'), 'Remove').click();
  await see(previewIn(admin), '- secret bank_key');
  await confirm(admin, 'stack rm bank', /was removed/);
  await see(deployer, 'Your unsaved bank.yaml');
  await button(deployer, 'Discard my edits').click();
}

export async function checkPreviews(people) {
  deployFromShell('a', 'first');
  deployFromShell('b', 'second');
  await rollBackBesideAnEdit(people);
  await replaceWithBadSecret(people);

  // Only a service's Settings and Edit tabs load its spec, and these steps don't open them.
  const responses = [];
  const record = (request) => responses.push(request.response().then((response) => response.text()).catch(() => ''));
  for (const page of Object.values(people)) await go(page, '');
  for (const page of Object.values(people)) page.on('requestfinished', record);
  await slipInCommand(people);
  await removeWhileEditing(people);
  for (const page of Object.values(people)) page.off('requestfinished', record);
  assert.deepEqual((await Promise.all(responses)).filter((text) => text.includes(PASSWORD)), []);
}
