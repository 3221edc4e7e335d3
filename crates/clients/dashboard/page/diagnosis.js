// Shows the managers' diagnoses: the cause, the evidence, and one next step.
//
// The managers choose the step. If the dashboard has a button or a screen for its command, it
// offers that too.

import { changeButton, promote, restart, rollBack, runJob, start, syncStack } from './changes.js';
import { h } from './dom.js';
import { href, localTimes, sentence } from './format.js';
import { rollBackStack } from './rollback.js';
import { load } from './store.js';
import { command, loaded, panel, prose } from './widgets.js';

/** @type {(label: string, ...path: string[]) => Child} */
const link = (label, ...path) => h('a.button', { href: href(...path) }, label);

/** @type {(words: string[]) => Child} */
function stackControl([verb, stack, flag, number]) {
  if (verb === 'logs') return link('View logs', 'stacks', stack, 'logs');
  if (verb === 'sync') return changeButton(syncStack(stack), 'primary');
  if (verb === 'history') return link('View history', 'stacks', stack, 'history');
  const to = flag === '--to' ? Number(number) : undefined;
  return verb === 'rollback' && changeButton(rollBackStack(stack, to), 'primary');
}

/** @type {(cluster: Cluster, words: string[]) => Child} */
function serviceControl(cluster, words) {
  const service = cluster.Services.find(({ Name }) => Name === words.at(-1));
  if (!service) return false;
  if (words[1] === 'logs') return link('View logs', 'services', service.Name, 'logs');

  const changes = [promote, restart, rollBack, runJob, start].map((change) => change(service));
  const change = changes.find((one) => one.words().join(' ') === words.join(' '));
  return change && changeButton(change, 'primary');
}

/** @type {(cluster: Cluster, words: string[]) => Child} */
function control(cluster, words) {
  if (words[0] === 'stack') return stackControl(words.slice(1));
  return words[0] === 'service' && serviceControl(cluster, words);
}

/** @type {(cluster: Cluster, diagnosis: Diagnosis, address?: string) => Child} */
export const diagnosisView = (cluster, { Cause, Evidence, NextStep }, address) => [
  h('div', {},
    h('p', {}, h(address ? 'a.name' : 'b', { href: address }, prose(sentence(Cause)))),
    Evidence.length > 0 && h('pre.evidence', {}, localTimes(Evidence.join('\n'))),
    NextStep.Text && h('p', {}, prose(sentence(NextStep.Text)))),
  control(cluster, NextStep.Command),
];

/** @param {string[]} lines */
const facts = (lines) => h('div.explanation', {}, lines.map((line) =>
  (line.startsWith('  ') ? h('pre', {}, line.slice(2)) : h('p', {}, prose(localTimes(line))))));

/** @type {(cluster: Cluster, explanation: Explanation) => Child} */
function explanationView(cluster, { Lines, Diagnoses = [], Details = [] }) {
  // A healthy object has no diagnosis.
  if (!Diagnoses.length) return facts(Lines);

  const entries = Diagnoses.map((one) => h('li.bad', {}, diagnosisView(cluster, one)));
  return [
    h('ul.entries', { 'aria-label': 'Problems' }, entries),
    Details.length > 0 && h('details', {}, h('summary.note', {}, 'Details'), facts(Details)),
  ];
}

/** @type {(cluster: Cluster, kind: string, object: Named) => VNode} */
export function explanation(cluster, kind, { ID, Name }) {
  /** @type {Remote<Explanation>} */
  const answer = load(`/shoal/explain/${kind}/${encodeURIComponent(ID)}`);
  return panel('Explanation', command(['explain', kind, Name]),
    loaded(answer, (value) => explanationView(cluster, value)));
}
