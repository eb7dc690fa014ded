// The buttons and the dialog that make a standby the active site of all broker groups.

import { inBrokerGroup, send } from './api.js';
import { command } from './command.js';
import { formDialog } from './dialog.js';
import { t } from './i18n.js';
import { may } from './permissions.js';
import { table } from './table.js';
import { action } from './ui.js';

/** @typedef {{ broker_group: string, site: string, nodes: { is_standby: boolean }[], is_down?: boolean, is_fetching?: boolean }} Site */
/** @typedef {{ name: string, voter_ids: number[], was_active: boolean }} Switch */

/** @type {{ title: string, cell: (it: Switch) => string }[]} */
const COLUMNS = [
  { title: t('Broker group'), cell: (it) => it.name },
  { title: t('Voters afterwards'), cell: (it) => it.voter_ids.map((id) => `${it.name}-${id}`).join(', ') },
  { title: t('Status'), cell: (it) => (it.was_active ? t('Already active') : t('Ready to switch')) },
];

/** @type {(site: string, brokerGroups: string[]) => void} */
function switchSite(site, brokerGroups) {
  /** @type {(name: string, execute: boolean) => Promise<Switch>} */
  const call = async (name, execute) => ({
    name,
    ...(await send('POST', inBrokerGroup('v1/cluster/site', name), { site, execute })),
  });
  formDialog({
    title: t('Switch to site {0}', site),
    description: t(
      'Its nodes become the voters, and the active site becomes the standby. Clients keep running, and see a change of leader.',
    ),
    tone: 'warning',
    destructive: true,
    submit: t('Switch site'),
    command: () => command('site switch', [site]),
    impact: async () => {
      const rows = await Promise.all(brokerGroups.map((name) => call(name, false)));
      return table({ label: t('Planned switch'), rows, columns: COLUMNS });
    },
    success: t('The switch has started.'),
    // It continues after the dialog is closed, because the cluster must not stay divided between two sites.
    run: async (/** @type {unknown} */ _, /** @type {(text: string) => boolean} */ progress) => {
      for (const [index, name] of brokerGroups.entries()) {
        await call(name, true);
        progress(t('Broker groups switched: {0}', brokerGroups.slice(0, index + 1).join(', ')));
      }
    },
  });
}

/**
 * Creates a button for each site that is a standby in one of `rows`.
 * @type {(rows: Site[], brokerGroups: string[]) => HTMLElement[] | false}
 */
export function switchButtons(rows, brokerGroups) {
  const standbys = new Set(rows.filter((it) => it.nodes[0].is_standby).map((it) => it.site));
  /** @param {string} site */
  const button = (site) => {
    const ready = rows.filter((it) => it.site === site && !it.is_down && !it.is_fetching);
    const blocked = ready.length < brokerGroups.length && t('The site must be up to date in every broker group.');
    return action(t('Switch to site {0}', site), () => switchSite(site, brokerGroups), { small: true, blocked });
  };
  return may('SwitchSite') && [...standbys].map(button);
}
