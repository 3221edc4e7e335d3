// Checks the tables at laptop and phone width, with long names, a scheduled job and a failing service.

import { breakCheckout, deployShop, drive, go, inspect, loadImage, screens, see, shoal } from './rig.mjs';

const IMAGE = 'localhost/customer-platform/notification-dispatcher:2027.01.02-rc1';
const STACK = 'customer-portal-staging';
const LONG = `${STACK}_notification-dispatcher`;

deployShop();
loadImage(IMAGE);
shoal('swarm update --cluster-name production');
const create = `service create -d --no-resolve-image --label com.docker.stack.namespace=${STACK}`;
shoal(`${create} --name ${LONG} --mount src=${LONG}-queue,dst=/data --http notifications.staging.example.com:80 --label shoal.http-cert=none ${IMAGE} httpd -f`);
shoal(`${create} --name ${STACK}_nightly-report --mode replicated-job --schedule @daily ${IMAGE} true`);
breakCheckout();

await drive(async ({ page }) => {
  await see(page.getByRole('banner'), 'production');
  await see(page.getByRole('row'), 'notifications.staging.example.com');
  await go(page, 'services/shop_checkout');
  await see(page.getByRole('row'), /^restarting$/);
  await go(page, 'volumes');
  for (const name of ['Standby', 'Status']) await page.getByRole('columnheader', { name }).waitFor({ state: 'attached' });

  const all = [...screens(LONG), ['failing', 'services/shop_checkout'], ['shop-files', 'stacks/shop/files']];
  for (const width of [1366, 390]) {
    await page.setViewportSize({ width, height: 768 });
    for (const [name, path] of all) {
      await go(page, path);
      await inspect(page, `crowded/${name}-${width}`);
    }
  }
});
