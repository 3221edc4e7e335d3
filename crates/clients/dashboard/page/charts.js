// Charts of usage.

import { h } from './dom.js';
import { ago, clock, memory, rounded, size } from './format.js';
import { seesCluster } from './roles.js';
import { load, update, use } from './store.js';
import { loaded, panel, withoutNodes } from './widgets.js';

/** `floor` is the lowest top of a chart, so that noise does not look like load.
 * @type {{ name: string, index: number, floor: number, text: (value: number) => string }[]} */
const FIGURES = [
  { name: 'New connections', index: 2, floor: 1, text: (value) => `${rounded(value)} /s` },
  { name: 'CPU', index: 0, floor: 0.02, text: (value) => `${rounded(value)} cores` },
  { name: 'Memory', index: 1, floor: 1 << 20, text: memory },
  { name: 'Traffic', index: 3, floor: 1024, text: (value) => `${size(value)}/s` },
];

const choice = { span: 'day' };

/** @type {(scope?: string) => Remote<Usage>} */
export const loadUsage = (scope = '') => (seesCluster() ? load(`/shoal/usage?span=${choice.span}&${scope}`, { periodic: true }) : {});

/** @param {Remote<Usage>} usage */
export function charts(usage) {
  const spans = [['hour', 'Hour'], ['day', 'Day']].map(([span, label]) =>
    h('button', { 'aria-pressed': String(span === choice.span), onclick: () => update(choice, { span }) }, label));
  return seesCluster() && panel('Usage', h('div.switch', { role: 'group', 'aria-label': 'Time range' }, spans),
    h('div.usage', {}, loaded(usage, ({ Usage, Missing }) =>
      [h('div.charts', {}, FIGURES.map((figure) => chart(figure, Usage))), withoutNodes(Missing)])));
}

/** @param {(typeof FIGURES)[0]} figure @param {Usage['Usage']} usage */
function chart({ name, index, floor, text }, { Points, Services, StepMs, LastMs }) {
  const pointer = use('chart pointer', { share: -1 });
  // A young cluster fills the width with the time that it has.
  const values = Points.slice(Points.findIndex(Boolean)).map((load) => load && load[index]);
  const newest = Object.values(Services).reduce((sum, load) => sum + load[index], 0);
  const peak = Math.max(newest, ...values.map(Number));
  const place = Math.min(Math.floor(pointer.share * values.length), values.length - 1);
  const value = place < 0 ? (Points.some(Boolean) ? newest : null) : values[place];
  const [amount, unit] = value === null ? ['–', ' not measured'] : text(value).split(/(?<=^[\d.,]+)(?![\d.,])/);
  const stretches = outlines(values, Math.max(peak, floor));
  const onpointermove = (/** @type {any} */ event) => update(pointer, { share: event.offsetX / event.currentTarget.clientWidth });
  return h('figure', {},
    h('figcaption.soft', {}, name, place >= 0 && ` at ${clock(LastMs - (values.length - 1 - place) * StepMs).slice(0, 5)}`),
    h('strong', {}, amount, h('small', {}, unit)),
    h('svg', {
      viewBox: `0 0 ${values.length} 100`, preserveAspectRatio: 'none', role: 'img', 'aria-label': `${name}: peak ${text(peak)}`,
      onpointermove, onpointerleave: () => update(pointer, { share: -1 }),
    },
      h('path.area', { d: stretches.map(({ from, line }) => `${line}V100H${from}Z`).join('') }),
      h('path.line', { d: stretches.map(({ line }) => line).join('') }),
      place >= 0 && h('path.rule', { d: `M${place + 0.5} 0V100` })),
    h('div.axis', {}, h('span', {}, ago(values.length * StepMs)), h('span', {}, `peak ${text(peak)}`)));
}

/** One line for each stretch without a gap. @param {(number | null)[]} values @param {number} top */
function outlines(values, top) {
  /** @type {{ from: number, line: string }[]} */
  const stretches = [];
  values.forEach((value, x) => {
    if (value === null) return;
    const y = (98 - (90 * value) / top).toFixed(1);
    if (values[x - 1] == null) stretches.push({ from: x, line: `M${x} ${y}` });
    stretches[stretches.length - 1].line += `L${x + 0.5} ${y}${values[x + 1] == null ? 'h.5' : ''}`;
  });
  return stretches;
}
