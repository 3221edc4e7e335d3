// Deploys from a private registry, backs a volume up to S3, and gets a certificate from an ACME server.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { button, confirm, drive, go, inspectWidths, see, shoal } from './rig.mjs';

const IMAGE = '127.0.0.1:5000/team/app:1';
const FILE = `services:
  app:
    image: ${IMAGE}
    environment: {COLOR: red}
    volumes: ["data:/data"]
    deploy:
      labels: {shoal.http: "shop.example.com:80"}
      placement: {constraints: [node.role==worker]}
      update_config: {monitor: 1s}
volumes:
  data: {labels: {shoal.backup: "s3://vault/app", shoal.backup-secret: s3-key}}
`;

const image = () => shoal('service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} shop_app');

async function deploy(page) {
  await button(page, 'Preview changes').click();
  await button(page, 'Deploy shop').click();
  await see(page, 'The stack is deployed.');
}

shoal(`login ${readFileSync('login', 'utf8')} 127.0.0.1:5000`);
shoal('image tag shoal/whoami', IMAGE);
const [digest] = shoal('push', IMAGE).match(/sha256:\w{64}/);
shoal('image rm', IMAGE);

await drive(async ({ page }) => {
  await go(page, 'secrets');
  await button(page, 'Create secret').click();
  await page.getByRole('textbox', { name: 'Name' }).fill('s3-key');
  await page.getByRole('textbox', { name: 'Content' }).fill(readFileSync('s3-key', 'utf8'));
  await confirm(page, 'secret create s3-key', /was created/);

  await go(page, 'deploy');
  await page.getByLabel('Stack name').fill('shop');
  await page.getByLabel('Compose file').fill(FILE);
  await page.getByLabel('Send my registry credentials').check();
  await deploy(page);
  assert.equal(image(), `${IMAGE}@${digest}`);

  await go(page, 'stacks/shop/files');
  await page.getByRole('textbox', { name: 'compose.yaml' }).fill(FILE.replace('red', 'blue'));
  await deploy(page);
  await go(page, 'services/shop_app/edit');
  assert.equal(await page.getByLabel('Image').inputValue(), IMAGE);
  await page.getByLabel('Value of COLOR').fill('green');
  await button(page, 'Update shop_app').click();
  await confirm(page, 'service update shop_app', /was updated/);
  assert.equal(image(), `${IMAGE}@${digest}`);

  await go(page, 'volumes/shop_data');
  await see(page, 'Backed up to s3://vault/app');
  await button(page, 'Back up shop_data').click();
  await confirm(page, 'volume backup shop_data', /was backed up/);
  await see(page.getByRole('table', { name: 'Backups' }), shoal('volume backups -q shop_data').split('\n').at(-1).slice(0, 8));
  await inspectWidths(page, 'volume-in-s3');

  await go(page, 'secrets');
  await see(page.getByRole('row', { name: /s3-key/ }), 'shop_app');
  assert.equal(await button(page, 'Remove s3-key').count(), 0);

  await go(page, 'web');
  await see(page.getByRole('row', { name: /shop\.example\.com/ }), /^until /);
  assert.match(shoal('web ls --format {{.Issuer}}'), /Pebble|acme/i);
});
