// The spec of a service, and its difference from the one before.

import { h } from './dom.js';
import { bytes, number, quoted } from './format.js';
import { load, update, use } from './store.js';
import { table } from './table.js';
import { loaded, note, pairs } from './widgets.js';

/** @param {string} id */
const networkName = (id) => load('/shoal/overview').value?.Networks.find((/** @type {Network} */ one) => one.ID === id)?.Name ?? id;

/** One entry for each field that is set. @type {(value: any, path?: string) => [string, string][]} */
function fields(value, path = '') {
  const name = path.replace(/^\.(TaskTemplate\.(ContainerSpec\.)?)?/, '');
  if (value === null) return [];
  if (name === 'Env') {
    return value.map((/** @type {string} */ entry) => [`Env.${entry.split('=', 1)}`, entry.replace(/^[^=]*=?/, '') || "''"]);
  }
  if (Array.isArray(value) && typeof value[0] === 'string') return [[name, value.map(quoted).join(' ')]];
  if (typeof value === 'object') return Object.entries(value).flatMap(([key, inner]) => fields(inner, `${path}.${key}`));
  if (name.endsWith('File.Mode')) return [[name, `0${value.toString(8)}`]];
  if (/^Networks\.\d+\.Target$/.test(name)) return [[name, networkName(value)]];
  if (typeof value === 'number' && /(Delay|Monitor|Period|Interval|Timeout|Window)$/.test(name)) return [[name, `${number(value / 1e9)} s`]];
  return [[name, typeof value === 'number' && value > 0 && name.endsWith('Bytes') ? bytes(value) : String(value) || "''"]];
}

/** Environment variables often hold passwords, so each value is hidden until it is asked for. @param {string} name @param {string} [value] */
function shown(name, value = '') {
  if (!name.startsWith('Env.')) return value;
  const state = use(`value of ${name} ${location.hash}`, { isVisible: false });
  const verb = state.isVisible ? 'Hide' : 'Show';
  const onclick = () => update(state, { isVisible: !state.isVisible });
  return [state.isVisible ? value : '••••••', ' ', h('button.quiet', { type: 'button', onclick, 'aria-label': `${verb} ${name}` }, verb)];
}

/** @param {Service} service */
export const settings = ({ ID }) =>
  loaded(load(`/services/${ID}`), ({ Spec }) => pairs(fields(Spec).map(([name, value]) => [name, shown(name, value)])));

/** @param {Service} service */
export const lastChange = (service) => loaded(load(`/services/${service.ID}`), ({ Spec, PreviousSpec }) => {
  if (!PreviousSpec) return note('This service has no previous version.');
  const [before, after] = [new Map(fields(PreviousSpec)), new Map(fields(Spec))];
  const names = [...new Set([...after.keys(), ...before.keys()])].filter((name) => before.get(name) !== after.get(name));
  /** @type {Column<{ ID: string }>[]} */
  const columns = [
    { head: 'Field', cell: ({ ID }) => ID },
    { head: 'Before', cell: ({ ID }) => (before.has(ID) ? h('del', {}, shown(ID, before.get(ID))) : '–') },
    { head: 'Now', cell: ({ ID }) => (after.has(ID) ? h('ins', {}, shown(ID, after.get(ID))) : '–') },
  ];
  return table('Changed fields', columns, names.map((ID) => ({ ID })), 'No settings changed. The content of a secret or config may have: see Versions.');
});
