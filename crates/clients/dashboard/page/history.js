// A stack's deploys: who made each, what it changed, and whether it worked.

import { changeButton } from './changes.js';
import { h } from './dom.js';
import { ago, moment } from './format.js';
import { rollBackStack } from './rollback.js';
import { load } from './store.js';
import { command, loaded, note, panel, tag } from './widgets.js';

const TONES = { succeeded: '', failed: 'bad', running: 'warn', unknown: 'idle' };

/** @type {(cluster: Cluster, deploy: StackDeploy) => Child} */
function origin(cluster, { CreatedAt, Caller, Action, RestoredFrom }) {
  const time = Date.parse(CreatedAt);
  const rollback = RestoredFrom ? `Rolled back to deploy ${RestoredFrom}` : 'Rolled back';
  return h('p.soft', {},
    Action === 'rollback' ? rollback : 'Deployed',
    Caller && ` by ${Caller}`,
    time > 0 && h('span', { title: moment(time) }, `, ${ago(cluster.Now - time).toLowerCase()}`));
}

/** @type {(cluster: Cluster, stack: string, deploy: StackDeploy) => VNode} */
function entry(cluster, stack, deploy) {
  const { Number, Result, Changes, IsCurrent } = deploy;
  return h('li', { key: Number },
    h('div', {},
      h('p.actions', {},
        h('b', {}, `Deploy ${Number}`),
        tag(Result, TONES[Result]),
        IsCurrent && tag('current', 'idle')),
      origin(cluster, deploy),
      h('pre', {}, Changes.join('\n') || 'No service changed.')),
    !IsCurrent && changeButton(rollBackStack(stack, Number)));
}

/** @type {(cluster: Cluster, stack: string) => VNode} */
export function stackHistory(cluster, stack) {
  /** @type {Remote<StackDeploy[]>} */
  const history = load(`/shoal/stacks/${encodeURIComponent(stack)}/history`);
  /** @param {StackDeploy[]} deploys */
  const list = (deploys) => (deploys.length
    ? h('ul.entries', { 'aria-label': 'History' },
      deploys.toReversed().map((deploy) => entry(cluster, stack, deploy)))
    : note("No deploys are recorded. The history starts with the stack's next deploy."));
  return panel('History', command(['stack', 'history', stack]), loaded(history, list));
}
