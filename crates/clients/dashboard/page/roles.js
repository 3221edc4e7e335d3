// Decides what to offer to each role. The daemon enforces the permissions.

import { session } from './api.js';

export const isAdmin = () => session.role === 'admin';
export const mayDeploy = () => session.role !== 'view';
/** A token that is limited to its stacks can't read events, usage, volumes or the details of nodes. */
export const seesCluster = () => !session.viewed;

/** @param {string} stack */
export const covers = (stack) =>
  session.stacks?.some((pattern) => (pattern.endsWith('*') ? stack.startsWith(pattern.slice(0, -1)) : stack === pattern)) ?? true;

/** A token may have the deploy role on some stacks, and only view others. @param {string} stack */
export const mayChange = (stack) => mayDeploy() && covers(stack);

/** @param {string[]} words */
export const mayRun = ([noun]) => isAdmin() || (mayDeploy() && ['service', 'stack', 'secret', 'config', 'network'].includes(noun));
