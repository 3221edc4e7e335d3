// Types into the editor: it indents, undoes each step, and never traps the keyboard.

import assert from 'node:assert/strict';
import { go } from './rig.mjs';

export async function checkIndentation(page) {
  await go(page, 'deploy');
  const box = page.getByRole('textbox', { name: 'Compose file' });
  const hasFocus = () => box.evaluate((element) => element === document.activeElement);
  async function press(keys, expected) {
    for (const key of keys.split(' ')) await page.keyboard.press(key);
    assert.equal(await box.inputValue(), expected, keys);
  }

  await page.getByLabel('Stack name').focus();
  await press('Tab', '');
  assert(await hasFocus());
  await press('Tab', '');
  assert(!(await hasFocus()), 'Tab passes through an editor that nobody has typed in');

  await box.click();
  await page.keyboard.type('a:\nb: 1\n- c:\nd');
  const typed = 'a:\n  b: 1\n  - c:\n      d';
  await press('Shift+Tab', typed.replace('  d', 'd'));
  await press('Control+z', typed);
  await press('Control+a Tab', typed.replace(/^/gm, '  '));
  await press('Shift+Tab', typed);
  await press('Control+z Control+z', typed);
  await press('Control+Home Shift+Tab Tab', `  ${typed}`);

  await press('Escape Tab', `  ${typed}`);
  assert(!(await hasFocus()), 'Escape releases Tab');
  await box.fill('');
}
