// Changes the responses to a problem without a diagnosis, and a stack that was stored without inputs.

import assert from 'node:assert/strict';
import { go, inspectWidths, see } from './rig.mjs';

const PROBLEM = {
  Kind: 'sync-failed', ObjectType: 'stack', Object: 'notes', ObjectID: 'notes', Cause: 'notes',
  Message: 'the old <b>message</b>', Hint: 'run `the old hint`',
};

/** Lets the browser send the request, because only it has the session. */
const changeResponses = (problem) => {
  const { fetch } = window;
  window.fetch = async (path, options) => {
    if (path.includes('/explain/')) return Response.json({ Lines: ['the old line'] });
    const response = await fetch(path, options);
    if (path.endsWith('/overview')) return Response.json({ ...await response.json(), Problems: [problem], Stacks: { notes: 'unhealthy' } });
    return path.endsWith('/source') ? Response.json({ ...await response.json(), HasInputs: undefined }) : response;
  };
};

export async function checkSparseResponses(page) {
  await page.addInitScript(changeResponses, PROBLEM);
  await go(page, '');
  await page.reload();
  const problems = page.getByRole('list', { name: 'Problems' });
  await see(problems, PROBLEM.Message);
  await see(problems.locator('code'), 'the old hint');

  await problems.getByRole('link').click();
  await see(page, 'the old line');

  await go(page, 'stacks/notes/files');
  await see(page.getByRole('alert'), /Enter PASSWORD, .*app\.env.* once/);
  const variables = page.getByRole('textbox', { name: 'Variables' });
  assert.match(await variables.evaluate((box) => box.validationMessage), /PASSWORD/);
  await inspectWidths(page, 'editor-missing-inputs');
  await variables.fill('PASSWORD=again');
  await page.waitForFunction((box) => box.validity.valid, await variables.elementHandle());
}
