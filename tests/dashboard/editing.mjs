// Edits a stack that was deployed with variables and an env file, without entering them again.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { PASSWORD, button, go, screenshot, see, shoal } from './rig.mjs';

const FILE = `services:
  app:
    image: shop/app:2.14
    command: serve --key \${PASSWORD}
    environment: {URL: "db://ada:\${PASSWORD}@db", OLD: "old-\${PASSWORD}"}
    env_file: app.env
    deploy: {replicas: 0, update_config: {monitor: 100ms}}
`;

export async function checkEditing(page) {
  writeFileSync('notes.yaml', FILE);
  writeFileSync('app.env', 'TOKEN=only-in-the-file\n');
  shoal('stack deploy -d --resolve-image never -c notes.yaml notes');
  // A later change that leaves the values alone doesn't make them uncertain.
  shoal('service update -d --hostname by-hand notes_app');

  const responses = [];
  const record = (response) => /\/(commands|source)/.test(response.url()) && responses.push(response.text().catch(() => ''));
  page.on('response', record);
  await go(page, 'stacks/notes/files');
  async function preview(text) {
    await page.getByRole('textbox', { name: 'notes.yaml' }).fill(text);
    await button(page, 'Preview changes').click();
  }

  await preview(FILE.replace('app.env', '[app.env, new.env]'));
  await see(page.getByRole('alert'), /^Line 6: no such file: new.env$/);
  assert.equal(await page.locator('.mark').evaluate((mark) => mark.style.translate), '0px 100px');
  await screenshot(page, 'editor-error');

  await page.getByRole('textbox', { name: 'new.env' }).fill('MODE=new');
  await preview(FILE.replace('app.env', '[app.env, new.env]').replace(/, OLD.*"/, '').replace('serve', 'start'));
  await see(page, '["start","--key","${PASSWORD}"]');
  await see(page, 'Env: - "OLD=••••••"');
  await screenshot(page, 'editor-preview');
  await button(page, 'Deploy notes').click();
  await see(page, 'The stack is deployed.');

  const { Args, Env } = JSON.parse(shoal('service inspect notes_app'))[0].Spec.TaskTemplate.ContainerSpec;
  assert.deepEqual([Args, Env], [['start', '--key', PASSWORD], ['MODE=new', 'TOKEN=only-in-the-file', `URL=db://ada:${PASSWORD}@db`]]);
  page.off('response', record);
  assert.doesNotMatch((await Promise.all(responses)).join(), new RegExp(`${PASSWORD}|only-in-the-file`));
}
