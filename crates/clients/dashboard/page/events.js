// Events of the cluster: they fill lists, and tell the page when to ask again.

import { jsonLines, request } from './api.js';
import { moment } from './format.js';
import { invalidate, keepFollowing, use } from './store.js';
import { table } from './table.js';
import { warning } from './widgets.js';

/** @typedef {ClusterEvent & { ID: string }} Row */

/** The steps on a task's way to these are not worth a row. */
const TASK_STATES = ['running', 'complete', 'shutdown', 'failed', 'rejected', 'orphaned'];
const KEPT_MAX = 1000;
/** Those of tasks are kept apart, or one large update would push out all others. @type {Map<string, Row>[]} */
const [ofTasks, ofOthers] = [new Map(), new Map()];

export const followEvents = () => use('events', { error: '' }, (state, stop) => keepFollowing(stop, state, async (signal) => {
  const answer = await request(`/events?since=1&filters=${encodeURIComponent('{"scope":["swarm"]}')}`, { signal });
  state.error = '';
  for await (const event of jsonLines(answer)) {
    invalidate();
    if (event.Type === 'task' && !TASK_STATES.includes(event.Actor.Attributes['state.new'])) continue;
    const kept = event.Type === 'task' ? ofTasks : ofOthers;
    // A new connection repeats the past.
    const ID = `${event.timeNano} ${event.Actor.ID} ${event.Action}`;
    kept.set(ID, { ...event, ID });
    if (kept.size > KEPT_MAX) kept.delete(kept.keys().next().value ?? '');
  }
}));

/** @param {ClusterEvent} event */
function summary({ Action, Actor: { Attributes } }) {
  const names = Object.keys(Attributes).filter((key) => key.endsWith('.new')).map((key) => key.slice(0, -4));
  const changes = names.map((name) => `${name} ${Attributes[`${name}.old`] || 'none'} → ${Attributes[`${name}.new`] || 'none'}`);
  return changes.join(', ') || Action;
}

/** @type {Column<Row>[]} */
const COLUMNS = [
  { head: 'Time', class: 'soft', cell: ({ timeNano }) => moment(timeNano / 1e6) },
  { head: 'Object', cell: ({ Type, Actor }) => `${Type} ${Actor.Attributes.name}` },
  { head: 'Event', class: 'text', cell: summary },
  { head: 'By', class: 'narrow soft wide', cell: ({ Actor }) => Actor.Attributes.caller },
];

/** @param {(event: ClusterEvent) => boolean} isWanted */
export function eventTable(isWanted) {
  const rows = [...ofOthers.values(), ...ofTasks.values()].filter(isWanted).sort((a, b) => b.timeNano - a.timeNano);
  return [warning(followEvents().error), table('Events', COLUMNS, rows, 'No recent events on this manager.')];
}
