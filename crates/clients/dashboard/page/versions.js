// A service's version history, with a rollback to each earlier version.

import { changeButton, restore } from './changes.js';
import { h } from './dom.js';
import { ago, moment } from './format.js';
import { load } from './store.js';
import { table } from './table.js';
import { command, loaded, panel, tag } from './widgets.js';

/** Keeps as much of the digest as the CLI does. @param {string} image */
const shortImage = (image) => image.replace(/@sha256:(.{12}).*/, '@$1');

/** @param {Cluster} cluster @param {Service} service */
export function versions(cluster, service) {
  /** @type {Remote<{ Versions: Version[] }>} */
  const history = load(`/shoal/services/${service.ID}/history`);
  /** @param {Version} version */
  function created({ CreatedAt }) {
    const time = Date.parse(CreatedAt);
    return time > 0 ? h('span', { title: moment(time) }, ago(cluster.Now - time)) : 'unknown';
  }
  return panel('Versions', command(['service', 'history', service.Name]), loaded(history, ({ Versions }) => {
    const current = Versions.at(-1)?.Number;
    /** @type {Column<Version & { ID: string }>[]} */
    const columns = [
      { head: 'Version', class: 'narrow', cell: ({ Number, Failed }) => [Number, ' ', Failed && tag('failed', 'bad')] },
      { head: 'Created', class: 'narrow soft wide', cell: created },
      { head: 'By', class: 'narrow wide', cell: ({ Caller }) => Caller },
      { head: 'Image', class: 'soft wide clip', cell: ({ Image }) => shortImage(Image) },
      { head: 'Changes', class: 'text', cell: ({ Changes, Outcome }) => (Outcome ? `${Changes} (${Outcome})` : Changes) },
      { head: 'Action', class: 'narrow', cell: (version) => (version.Number === current ? tag('current') : changeButton(restore(service, version.Number))) },
    ];
    return table('Versions', columns, Versions.map((version) => ({ ...version, ID: String(version.Number) })).reverse(), 'No versions.');
  }));
}
