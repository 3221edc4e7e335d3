// State that lives for as long as a view uses it, and the schedule of redraws.

import { messageOf, request, sleep } from './api.js';
import { seesCluster } from './roles.js';

/** @type {Map<string, { state: any, stop: AbortController, frame: number }>} */
const entries = new Map();
/** A request that takes this long may never be answered, so what is on the screen counts as stale. */
const ANSWER_PATIENCE_MS = 3000;
const REQUEST_TIMEOUT_MS = 30_000;
/** Older than any answer that is refreshed normally, as after a hidden tab or a sleeping laptop. */
const AGE_MAX_MS = 45_000;
let draw = () => {};
let frame = 0;
let isScheduled = false;
let generation = 0;
let ownChanges = 0;

/** @param {() => void} view */
export function mount(view) {
  draw = view;
  redraw();
}

export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(drawNow);
}

export function drawNow() {
  isScheduled = false;
  frame += 1;
  draw();
  for (const [key, entry] of entries) {
    if (entry.frame === frame) continue;
    entry.stop.abort();
    entries.delete(key);
  }
}

/** @type {<T extends object>(state: T, change: Partial<T>) => void} */
export function update(state, change) {
  Object.assign(state, change);
  redraw();
}

/**
 * The state of `key`. The first use calls `start`; the first draw without a use aborts its signal.
 * @type {<T>(key: string, initial: T, start?: (state: T, signal: AbortSignal) => unknown) => T}
 */
export function use(key, initial, start) {
  let entry = entries.get(key);
  if (!entry) {
    entries.set(key, (entry = { state: initial, stop: new AbortController(), frame }));
    start?.(initial, entry.stop.signal);
  }
  entry.frame = frame;
  return entry.state;
}

/** Returns the age of an answer in milliseconds if it is too old to pass for current. @param {Remote<unknown>} remote */
export function staleAge({ loadedAt, waitingSince, error }) {
  const now = Date.now();
  const isOverdue = (waitingSince !== undefined && now - waitingSince > ANSWER_PATIENCE_MS) || now - (loadedAt ?? now) > AGE_MAX_MS;
  return loadedAt !== undefined && (error || isOverdue) ? now - loadedAt : undefined;
}

/** Says that the cluster has changed. */
export function invalidate() {
  generation += 1;
}

/** Says that this page has changed it. */
export function invalidateAll() {
  ownChanges += 1;
}

/**
 * An answer that is kept current: every ten seconds, and after each change. If it is `periodic`, only the page's own count.
 * A token that gets no events polls more often.
 * @type {(path: string, options?: { periodic?: boolean, periodMs?: number, prepare?: (value: any) => unknown }) => Remote<any>}
 */
export const load = (path, { periodic, periodMs = periodic || seesCluster() ? 10_000 : 3000, prepare } = {}) =>
  use(path, /** @type {Remote<any>} */ ({}), async (remote, signal) => {
    while (!signal.aborted) {
      const [begun, seen, seenOwn] = [performance.now(), generation, ownChanges];
      remote.waitingSince = Date.now();
      const showsAge = setInterval(() => staleAge(remote) && redraw(), 1000);
      try {
        const answer = await request(path, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
        const value = await answer.json();
        prepare?.(value);
        update(remote, { value, headers: answer.headers, error: undefined, loadedAt: Date.now() });
      } catch (error) {
        update(remote, { error: messageOf(error), isDenied: error instanceof Error && error.cause === 403 });
      }
      clearInterval(showsAge);
      remote.waitingSince = undefined;
      // The leader of a busy cluster works for this page a quarter of its time at most.
      await sleep(Math.min(3 * (performance.now() - begun), 30_000));
      const isDue = () => performance.now() - begun > (remote.error && !remote.isDenied ? 2000 : periodMs) || (!periodic && seen !== generation) || seenOwn !== ownChanges;
      do await sleep(250);
      while (!signal.aborted && (document.hidden || !isDue()));
    }
  });

/**
 * Follows a stream again and again while the tab is seen: all tabs together have six connections.
 * @param {AbortSignal} signal @param {{ error: string }} state @param {(signal: AbortSignal) => Promise<void>} follow
 */
export async function keepFollowing(signal, state, follow) {
  for (; !signal.aborted; await sleep(1000)) {
    if (document.hidden) continue;
    const round = new AbortController();
    document.addEventListener('visibilitychange', () => round.abort(), { signal: round.signal });
    await follow(AbortSignal.any([signal, round.signal])).catch((error) => {
      if (!round.signal.aborted) update(state, { error: messageOf(error) });
    });
    round.abort();
  }
}
