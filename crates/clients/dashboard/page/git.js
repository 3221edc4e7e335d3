// The commit, state and drift of a stack that follows Git.

import { h } from './dom.js';
import { command, pairs, panel, tag, warning } from './widgets.js';

const TONES = { synced: '', syncing: 'warn', paused: 'warn', failed: 'bad' };

/** @param {string} id */
const commit = (id) => id && h('code', { title: id }, id.slice(0, 12));

/** @param {GitStatus} git */
function state({ State, Drift, Waiting }) {
  if (State === 'synced' && Waiting?.length) return tag('waiting', 'warn');
  return State === 'synced' && Object.keys(Drift).length ? tag('drifted', 'warn') : tag(State, TONES[State]);
}

/** @param {GitStatus} git */
export const gitSummary = (git) => ['Git ', commit(git.Commit), ' ', state(git)];

/** @type {(stack: string, git: GitStatus) => VNode} */
export const gitPanel = (stack, git) => panel('Git', command(['stack', 'status', stack]), warning(git.Error), pairs([
  ['State', state(git)], ['Repository', git.Settings.Url], ['Commit', commit(git.Commit) || 'none yet'], ['Rejected commit', commit(git.RejectedCommit)],
  ['Waiting', git.Waiting?.join('\n')], ['Warnings', git.Warnings?.join('\n')],
  ['Drift', Object.entries(git.Drift).map(([service, how]) => `${service} was ${how}`).join('\n') || 'none'],
]));
