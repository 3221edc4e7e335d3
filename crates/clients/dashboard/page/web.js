// The host names that the cluster serves, with their certificates and traffic.

import { h } from './dom.js';
import { date, localTimes, number } from './format.js';
import { seesCluster } from './roles.js';
import { siteLink } from './sites.js';
import { load } from './store.js';
import { table } from './table.js';
import { command, heading, loaded, panel, serviceLinks, tag, withoutNodes } from './widgets.js';

/** @param {WebRoute} route */
function certificate({ IsPending, Error, Issuer, ExpiresAt }) {
  if (IsPending) return tag('pending', 'idle');
  if (Error) return [tag('failed', 'bad'), ' ', Error];
  return Issuer ? `until ${date(Date.parse(ExpiresAt) || 0)}` : 'none';
}

/** @type {(traffic: WebTraffic | undefined, key: 'MedianMs' | 'P99Ms') => string} */
const latency = (traffic, key) => (!traffic?.Requests ? '–' : traffic[key] === null ? 'over 10 s' : `≤ ${traffic[key]} ms`);

const firstName = () => h('div.stack.padded', {},
  h('p', {}, "To serve a service over HTTPS, point a DNS name at your nodes, and add the name and the container's port to its Compose file:"),
  h('pre.output', {}, 'deploy:\n  labels:\n    shoal.http: shop.example.com:8000'),
  h('p', {}, 'For a service without a stack, run:'), command(['service', 'update', '--http', 'shop.example.com:8000', 'SERVICE']));

/** @type {Column<WebRequest>[]} */
const REQUESTS = [
  { head: 'Request', class: 'wraps', cell: ({ Method, Host, Path }) => `${Method} ${Host}${Path}` },
  { head: 'Status', class: 'narrow', cell: ({ Status }) => tag(String(Status || 'none'), Status >= 500 ? 'bad' : 'warn') },
  { head: 'Time', class: 'narrow soft wide', cell: ({ Time }) => localTimes(Time) },
  { head: 'Service', class: 'narrow wide', cell: ({ Service }) => Service && serviceLinks([Service]) },
  { head: 'Reason', class: 'text', cell: ({ Reason }) => Reason },
];

/** Leaving a screen closes its streams, which the proxy logs as interrupted responses. @param {WebRequest} entry */
const isOwnStream = ({ Service, Status, Path }) => !Service && Status === 200 && Path.startsWith('/ui/');

function failedRequests() {
  /** @type {Remote<{ Entries: WebRequest[], Missing: string[] }>} */
  const log = load('/shoal/web/logs?errors=1&tail=200', { periodic: true });
  return panel('Recent failed requests', command(['web', 'logs', '--errors']), loaded(log, ({ Entries, Missing }) => {
    const rows = Entries.filter((entry) => !isOwnStream(entry)).slice(-30).map((entry) => ({ ...entry, ID: entry.Time }));
    return [table('Failed requests', REQUESTS, rows.reverse(), 'No recent request has failed.'), withoutNodes(Missing)];
  }));
}

export function web() {
  /** @type {Remote<WebStats>} */
  const { value: stats } = seesCluster() ? load('/shoal/web/stats', { periodic: true }) : {};
  /** @type {Column<WebRoute & { ID: string, isFirst: boolean }>[]} */
  const columns = [
    { head: 'Name', cell: (route) => h('span.name', {}, siteLink(route)) },
    { head: 'Service', cell: ({ Service, Target }) => (Service ? serviceLinks([Service]) : Target) },
    { head: 'Certificate', class: 'wide wraps', cell: certificate },
  ];
  /** @type {typeof columns} */
  const traffic = [
    { head: 'Requests', class: 'narrow', cell: ({ Host }) => (stats ? number(stats.Names[Host]?.Requests ?? 0) : '–') },
    { head: 'Errors', class: 'narrow', cell: ({ Host }) => (stats ? number(stats.Names[Host]?.Errors ?? 0) : '–') },
    { head: 'Median', class: 'soft wide', cell: ({ Host }) => latency(stats?.Names[Host], 'MedianMs') },
    { head: '99th percentile', class: 'soft wide', cell: ({ Host }) => latency(stats?.Names[Host], 'P99Ms') },
  ];
  /** @type {typeof columns} */
  const oncePerHost = traffic.map((column) => ({ ...column, cell: (route) => route.isFirst && column.cell(route) }));
  /** @param {WebRoute[]} routes */
  const list = (routes) => [
    table('Host names', seesCluster() ? [...columns, ...oncePerHost] : columns,
      routes.map((route, at) => ({ ...route, ID: `${route.Host}${route.Path} ${at}`, isFirst: routes[at - 1]?.Host !== route.Host })), 'No service has a host name.'),
    !routes.some(({ Service }) => Service) && firstName(),
    withoutNodes(stats?.Missing ?? []),
  ];
  return [heading('Host names', seesCluster() && 'Requests and 5xx errors are counted for each host name, since the proxies were started.'),
    h('div.panel', {}, loaded(load('/shoal/web', { periodic: true }), list)), failedRequests()];
}
