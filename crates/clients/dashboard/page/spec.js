// The spec of a service, and the managers' account of its last change.

import { h } from './dom.js';
import { count, exactDuration, memory, quoted } from './format.js';
import { mayDeploy } from './roles.js';
import { load, update, use } from './store.js';
import { command, loaded, note, pairs, panel } from './widgets.js';

/** @param {string} id */
const networkName = (id) => load('/shoal/overview').value?.Networks.find((/** @type {Network} */ one) => one.ID === id)?.Name ?? id;

/** One entry for each field that is set. @type {(value: any, path?: string) => [string, string][]} */
function fields(value, path = '') {
  const name = path.replace(/^\.(TaskTemplate\.(ContainerSpec\.)?)?/, '');
  if (value === null || name === 'DataSharing') return [];
  if (name === 'Env') {
    return value.map((/** @type {string} */ entry) => [`Env.${entry.split('=', 1)}`, entry.replace(/^[^=]*=?/, '') || "''"]);
  }
  if (Array.isArray(value) && typeof value[0] === 'string') return [[name, value.map(quoted).join(' ')]];
  if (typeof value === 'object') return Object.entries(value).flatMap(([key, inner]) => fields(inner, `${path}.${key}`));
  if (typeof value === 'number' && name.endsWith('NanoCPUs')) return [[name, count(value / 1e9, 'core')]];
  if (name.endsWith('File.Mode')) return [[name, `0${value.toString(8)}`]];
  if (/^Networks\.\d+\.Target$/.test(name)) return [[name, networkName(value)]];
  if (typeof value === 'number' && /(Delay|Monitor|Period|Interval|Timeout|Window)$/.test(name)) return [[name, exactDuration(value / 1e6)]];
  return [[name, typeof value === 'number' && value > 0 && name.endsWith('Bytes') ? memory(value) : String(value) || "''"]];
}

const MAY_HAVE_PASSWORD = /^(Env\.|Command$|Args$|Healthcheck\.Test$|LogDriver\.Options\.)|DriverConfig\.Options\./;

/** A value that may have a password is hidden until it is asked for. @param {string} name @param {string} [value] */
function shown(name, value = '') {
  if (!MAY_HAVE_PASSWORD.test(name)) return value;
  if (!mayDeploy()) return '••••••';
  const state = use(`value of ${name} ${location.hash}`, { isVisible: false });
  const verb = state.isVisible ? 'Hide' : 'Show';
  const onclick = () => update(state, { isVisible: !state.isVisible });
  return [state.isVisible ? value : '••••••', ' ', h('button.quiet', { type: 'button', onclick, 'aria-label': `${verb} ${name}` }, verb)];
}

/** The first match takes a field, and its captured part becomes the label. @type {[string, RegExp][]} */
const SECTIONS = [
  ['Environment variables', /^Env\.(.*)/s], ['Labels', /^Labels\.(.*)/s], ['Scheduling', /^(?:Mode\.\w+|Placement)\.(.*)/],
  ['Resources', /^Resources\.(.*)/], ['Networking', /^(?:EndpointSpec\.|(?=Networks|DNS|Hosts))(.*)/],
  ['Mounts, secrets and configs', /^((?:Mounts|Secrets|Configs).*)/], ['Health check', /^Healthcheck\.(.*)/], ['Restarts', /^RestartPolicy\.(.*)/],
  ['Updates', /^UpdateConfig\.(.*)/], ['Rollbacks', /^RollbackConfig\.(.*)/], ['Container', /(.*)/s],
];

/** Turns `Ports.0.TargetPort` into "Port 1: target port". @param {string} path */
function readable(path) {
  const words = path.replace(/s\.(\d+)\./g, (_, index) => ` ${Number(index) + 1}: `).replace(/Bytes$|Nano/, '').replaceAll('.', ' ');
  return words.replace(/([a-z])([A-Z])/g, '$1 $2').replace(/ [A-Z][a-z]/g, (start) => start.toLowerCase());
}

/** @param {Service} service */
export const settings = ({ ID, Name }) => loaded(load(`/services/${ID}`), ({ Spec }) => {
  const { Labels, ...ContainerSpec } = Spec.TaskTemplate.ContainerSpec;
  const all = fields({ ...Spec, Networks: null, TaskTemplate: { ...Spec.TaskTemplate, ContainerSpec } });
  const wanted = all.filter(([name]) => !/^(Name|ForceUpdate|Runtime|(Secret|Config)s\.\d+\.\2ID)$/.test(name));
  const groups = Map.groupBy(wanted, ([name]) => SECTIONS.find(([, pattern]) => pattern.test(name))?.[0]);
  const sections = [...SECTIONS.slice(-1), ...SECTIONS.slice(0, -1)].map(([title, pattern]) => {
    const rows = groups.get(title);
    return rows && panel(title, null, pairs(rows.map(([name, value]) => {
      const label = name.replace(pattern, '$1');
      return [/^(Env|Labels)\./.test(name) ? label : readable(label), shown(name, value)];
    })));
  });
  const labels = Labels && panel('Container labels', null, pairs(Object.entries(Labels).map(([key, value]) => [key, value || "''"])));
  return [h('div.sections', {}, sections, labels), command(['service', 'inspect', Name])];
});

/** @param {Service} service */
export const lastChange = ({ ID }) => loaded(load(`/shoal/services/${ID}/changes`), (/** @type {string[] | null} */ changes) => {
  if (!changes) return note('This service has no previous version.');
  return changes.length ? h('ul.entries', { 'aria-label': 'Changes' }, changes.map((line) => h('li', {}, line))) : note('The last update changed nothing.');
});
