// The table of services, and the columns for resource usage that it shares with that of stacks.

import { h } from './dom.js';
import { href, memory, rounded } from './format.js';
import { seesCluster } from './roles.js';
import { loadSites } from './sites.js';
import { table } from './table.js';
import { school, serviceState } from './widgets.js';

/** `index` is the figure's place in a `Load`. */
const FIGURES = [
  { head: 'Connections/s', index: 2, format: rounded },
  { head: 'Cores', index: 0, format: rounded },
  { head: 'Memory', index: 1, format: memory },
];

/** @type {<T>(usage: Usage | undefined, servicesOf: (row: T) => Service[]) => Column<T>[]} */
export const usageColumns = (usage, servicesOf) =>
  (seesCluster() ? FIGURES : []).map(({ head, index, format }) => ({
    head,
    class: 'number wide',
    cell(row) {
      const values = servicesOf(row).flatMap(({ ID }) => usage?.Usage.Services[ID]?.[index] ?? []);
      return values.length ? format(values.reduce((sum, value) => sum + value)) : '–';
    },
  }));

/** @param {Service} service */
function ports({ Ports, PortLists = {} }) {
  const shown = Ports.slice(0, 2).map((port) => (PortLists[port] ? `${port} from ${PortLists[port]}` : port));
  return shown.join(', ') + (Ports.length > 2 ? ', …' : '');
}

/** @type {(services: Service[], usage: Usage | undefined, empty: string) => Child} */
export function serviceTable(services, usage, empty) {
  const sitesOf = loadSites();
  /** @param {Service} service */
  const name = (service) => [
    h('a.name', { href: href('services', service.Name) }, service.Name),
    h('small.host', {}, sitesOf([service], 1)),
  ];

  /** @type {Column<Service>[]} */
  const columns = [
    { head: 'Service', cell: name },
    { head: 'State', class: 'narrow', cell: serviceState },
    { head: 'Tasks', class: 'school', cell: school },
    { head: 'Image', class: 'soft wide clip', cell: ({ Image }) => Image },
    { head: 'Ports', class: 'number wide', cell: ports },
    ...usageColumns(usage, (/** @type {Service} */ service) => [service]),
  ];
  return table('Services', columns, services, empty);
}
