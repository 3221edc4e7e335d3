// The audit trail, as `shoal audit` lists it.

import { h } from './dom.js';
import { moment } from './format.js';
import { VERBATIM, choice, option } from './forms.js';
import { load, update } from './store.js';
import { table } from './table.js';
import { command, heading, loaded, note, panel, tag, warning } from './widgets.js';

const HOUR_MS = 3_600_000;
const PERIODS = { '24': 'Last day', '168': 'Last week', '720': 'Last 30 days', '': 'All' };
const filter = { hours: '168', caller: '', stack: '', object: '' };
const TEXTS = /** @type {const} */ ([['Caller', 'caller'], ['Stack', 'stack'], ['Object', 'object']]);

/** @type {Column<AuditRecord>[]} */
const COLUMNS = [
  { head: 'Time', class: 'soft', cell: ({ Time }) => moment(Time) },
  { head: 'Caller', cell: ({ Caller, Client }) => h('span', { title: Client }, Caller || Client) },
  { head: 'Action', cell: ({ Class, Action }) => [Class === 'refusal' && [tag('refused', 'bad'), ' '], Action] },
  { head: 'Object', cell: (record) => `${record.Type} ${record.Object}` },
  { head: 'Detail', class: 'text soft', cell: ({ Detail }) => Detail },
];

/** Each search reads the managers' files, so it waits until the field is left. @type {(text: (typeof TEXTS)[number]) => VNode} */
const textFilter = ([label, name]) => h('label.field', {}, label, h('input', {
  ...VERBATIM, type: 'search',
  created: (/** @type {HTMLInputElement} */ box) => (box.value = filter[name]),
  onchange: (/** @type {any} */ event) => update(filter, { [name]: event.target.value.trim() }),
}));

export function audit() {
  const { hours, ...texts } = filter;
  // Whole hours keep the request the same between redraws.
  const since = hours ? (Math.floor(Date.now() / HOUR_MS) - Number(hours)) * HOUR_MS : 0;
  const trail = load(`/shoal/audit?${new URLSearchParams({ ...texts, since: String(since) })}`, { periodic: true, periodMs: 30_000 });
  const words = ['audit', ...option('--since', hours && `${hours}h`), ...TEXTS.flatMap(([, name]) => option(`--${name}`, filter[name]))];
  return [
    heading('Audit', 'Who has changed what, entered a container or been refused.'),
    h('div.columns', {}, choice('Period', filter, 'hours', PERIODS), TEXTS.map(textFilter)),
    panel('Records', command(words), loaded(trail, (/** @type {AuditTrail} */ { Records, HasMore, Warnings }) => [
      Warnings.map((text) => warning(text)),
      table('Audit records', COLUMNS, Records.toReversed(), 'No records match.'),
      HasMore && note('Earlier records match too. Narrow the search to see them.'),
    ])),
  ];
}
