// Networks, secrets and configs.

import { changeButton, creation, remove } from './changes.js';
import { h } from './dom.js';
import { ago, href } from './format.js';
import { checkbox, field, option } from './forms.js';
import { isOwn, naming } from './ownership.js';
import { isAdmin, mayDeploy } from './roles.js';
import { load, update } from './store.js';
import { table } from './table.js';
import { heading, loaded, serviceLinks, tag, warning } from './widgets.js';

/** @type {Column<Named>} */
const NAME = { head: 'Name', cell: ({ Name }) => h('span.name', {}, Name) };

/** @param {Pick<DataFile, 'Services' | 'OtherUsers' | 'Outdated'>} object */
const allUsers = ({ Services = [], OtherUsers = [], Outdated = [] }) => (Services.length + OtherUsers.length === 0 ? h('span.soft', {}, 'no service') : [
  serviceLinks(Services), Services.length > 0 && OtherUsers.length > 0 && ', ', OtherUsers.join(', '),
  Outdated.length > 0 && [' ', tag(`earlier content in ${Outdated.join(', ')}`, 'warn')],
]);

/** @type {(kind: string, name: string) => Child} */
const removal = (kind, name) => changeButton(remove(kind, name), 'quiet');

function createNetwork() {
  const { name, label, fields } = naming();
  const form = { subnet: '', encrypted: false, internal: false, attachable: false };
  return creation('network', {
    words: () => [
      'network', 'create', name(), '--driver', 'overlay', ...label(), ...option('--subnet', form.subnet),
      ...option('--opt', form.encrypted && 'encrypted'), ...option('--internal', form.internal), ...option('--attachable', form.attachable),
    ],
    effect: () => [
      fields(), isAdmin() && field('Subnet', form, 'subnet', { placeholder: 'automatic' }), checkbox('Encrypt traffic between nodes', form, 'encrypted'),
      checkbox('Block traffic to and from the outside', form, 'internal'), checkbox('Let standalone containers attach', form, 'attachable'),
    ],
  });
}

/** @type {(kind: string, form: { content: string, isVisible: boolean }) => Child} */
const contentField = (kind, form) => [
  field('Content', form, 'content', { required: true, rows: 5, class: kind === 'secret' && !form.isVisible && 'masked' }),
  kind === 'secret' && checkbox('Show what I type', form, 'isVisible'),
];

/** @param {string} kind */
function createFile(kind) {
  const { name, label, fields } = naming();
  const form = { content: '', isVisible: false };
  return creation(kind, { words: () => [kind, 'create', name(), '-', ...label()], inputs: () => ({ input: form.content }), effect: () => [fields(), contentField(kind, form)] });
}

/** @type {(secret: DataFile) => import('./changes.js').Change} */
function replaceSecret({ ID, Name }) {
  const form = { content: '', isVisible: false, version: '' };
  /** @param {{ Version: { Index: number } }} secret */
  function fields({ Version }) {
    const version = String(Version.Index);
    form.version ||= version;
    return [
      form.version !== version && [warning('This secret has been replaced since you opened this dialog.'),
        h('button', { type: 'button', onclick: () => update(form, { version }) }, 'Continue with my text')],
      contentField('secret', form),
    ];
  }
  return {
    verb: 'Replace', name: Name, result: `${Name} was replaced.`, hasPreview: true, inputs: () => ({ input: form.content }),
    words: () => ['secret', 'update', Name, '-', ...option('--if-version', form.version)], effect: () => loaded(load(`/secrets/${ID}`), fields),
  };
}

/** The search leads to a list of the one object that was found. @type {<T extends Named>(rows: T[], name?: string) => T[]} */
const only = (rows, name) => (name ? rows.filter((row) => row.Name === name) : rows);

/** @param {Cluster} cluster @param {string} [name] */
export function networks(cluster, name) {
  /** @type {Column<Network>[]} */
  const columns = [
    NAME,
    { head: 'Driver', class: 'wide', cell: ({ Driver, Encrypted }) => [Driver, ' ', Encrypted && tag('encrypted')] },
    { head: 'Subnets', class: 'soft', cell: ({ Subnets }) => Subnets.join(', ') },
    { head: 'Used by', class: 'text', cell: (network) => (network.Ingress ? 'published ports' : [
      allUsers(network),
      !network.Services.length && !network.OtherUsers && isOwn('network', network.ID) && removal('network', network.Name),
    ]) },
  ];
  return [heading('Networks', 'Services on the same network find each other by name.', changeButton(createNetwork())),
    h('div.panel', {}, table('Networks', columns, only(cluster.Networks, name), 'No networks.'))];
}

/** @param {Cluster} cluster @param {string} [name] */
export function secrets(cluster, name) {
  /** @type {Column<DataFile>[]} */
  const columns = [
    { head: 'Name', cell: (file) => (file.Kind === 'config' && mayDeploy() ? h('a.name', { href: href('configs', file.Name) }, file.Name) : NAME.cell(file)) },
    { head: 'Kind', class: 'narrow', cell: ({ Kind, Driver }) => (Driver ? `${Kind} from ${Driver}` : Kind) },
    { head: 'Changed', class: 'soft wide', cell: ({ Updated }) => ago(cluster.Now - Updated) },
    { head: 'Used by', class: 'text', cell: allUsers },
  ];
  /** @param {DataFile} file */
  const actions = (file) => isOwn(file.Kind, file.ID) && [
    file.Kind === 'secret' ? !file.Driver && changeButton(replaceSecret(file), 'quiet') : h('a.button.quiet', { href: href('configs', file.Name), 'aria-label': `Edit ${file.Name}` }, 'Edit'),
    !file.Services && !file.OtherUsers && removal(file.Kind, file.Name),
  ];
  if (mayDeploy()) columns.push({ head: 'Actions', class: 'number buttons', cell: actions });
  return [heading('Secrets and configs', "A secret's content can be replaced, but never read.", changeButton(createFile('secret')), changeButton(createFile('config'))),
    h('div.panel', {}, table('Secrets and configs', columns, only(cluster.Files, name), 'No secrets or configs.'))];
}
