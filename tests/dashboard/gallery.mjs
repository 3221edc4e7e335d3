// Takes a screenshot of every screen and form of the shared dashboard, at desktop and phone width, in both themes.

import { breakCheckout, button, createToken, deployShop, drive, go, inspect, root, screens, share, shoal, signIn } from './rig.mjs';

const FORMS = [
  ['secrets', 'Create secret'], ['networks', 'Create network'], ['admin/tokens', 'Create token'], ['admin/alerts', 'Create alert'],
  ['nodes', 'Add a node'], ['stacks/shop', 'Roll back shop'], ['stacks/shop', 'Remove shop'],
];

async function capture(page, name) {
  for (const [device, width] of [['phone', 390], ['desktop', 1280]]) {
    await page.setViewportSize({ width, height: 800 });
    for (const colorScheme of ['dark', 'light']) {
      await page.emulateMedia({ colorScheme });
      await inspect(page, `gallery/${name}-${device}-${colorScheme}`);
    }
  }
}

deployShop();
shoal('config create sample', `${root}tests/dashboard/shop.yml`);
breakCheckout();
await drive(async ({ page, newPage }) => {
  const address = await share(page);
  await capture(page, 'sign-in');
  await signIn(page, address, createToken('ada', '--role admin'));
  for (const [name, path] of [...screens('shop_checkout'), ['config', 'configs/sample'], ['volume', 'volumes/shop_orders']]) {
    await go(page, path);
    await capture(page, name);
  }

  for (const [path, opener] of FORMS) {
    await go(page, path);
    await button(page, opener).click();
    await capture(page, opener.toLowerCase().replaceAll(' ', '-'));
    await page.keyboard.press('Escape');
  }

  for (const [name, options] of [['deployer', '--role deploy --stack shop'], ['viewer', '--role view']]) {
    await capture(await signIn(await newPage(), address, createToken(name, options)), name);
  }
});
