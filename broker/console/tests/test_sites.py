"""Tests the card of the sites, and a switch between them."""

from harness import Cluster, NameServer, Node, until
from steps import DIALOG, Empty, OneNode, blocked, confirm, look_everywhere, open_dialog, own_cluster

PAGES = {}

SITE_ROWS = "[aria-label=Sites] tbody tr"
# Adds node 11 of the site `west` to each overview. The leader reports `window.standby` for that site.
ADD_STANDBY = """
const realFetch = window.fetch;
window.fetch = async (url, options) => {
  const response = await realFetch(url, options);
  if (url !== 'v1/overview') return response;
  const overview = await response.json();
  const { members, leader_id } = overview.cluster;
  const leader = members.find((it) => it.node_id === leader_id);
  const status = { ...leader.status, role: 'LEARNER', membership: 'LEARNER' };
  members.push({ ...leader, node_id: 11, broker_name: 'broker-a-11', site: 'west', is_standby: true, status });
  overview.broker_groups[0].nodes.push({ node_id: 11, name: 'broker-a-11', is_up: true, role: 'LEARNER' });
  leader.status.standby_sites = [{ site: 'west', ...window.standby }];
  return Response.json(overview);
};
"""


def sites(browser, cluster):
    """Checks that the card appears only with a standby, and shows each of its states."""

    def has_row(selector, expected):
        until(expected, lambda: any(" ".join(it.split()).startswith(expected) for it in browser.texts(selector)))

    browser.open("#/")
    browser.sees("Topology")
    assert not browser.texts(SITE_ROWS)
    browser.driver.execute_script(ADD_STANDBY)
    for standby, expected in [
        ({"is_down": True}, "Standby, down 1 of 1 up Unknown Unknown"),
        ({"is_fetching": True}, "Standby, copying"),
        ({"lag_ms": 0, "lag_entries": 0}, "Standby 1 of 1 up 0 ms 0"),
        ({"lag_ms": 1500, "lag_entries": 1200}, "Standby 1 of 1 up 1.5 s 1,200"),
    ]:
        browser.js("window.standby = arguments[0]", standby)
        has_row(SITE_ROWS, f"west broker-a {expected}")
        assert ("Switch to site west" in blocked(browser)) == ("lag_ms" not in standby), standby
    has_row(SITE_ROWS, "main broker-a Active site 3 of 3 up")
    has_row(".server", "broker-a-11 Standby")
    browser.press("Nodes")
    has_row("[aria-label^=Nodes] tbody tr", "broker-a-11 Up Standby west")
    browser.counts(SITE_ROWS, 2)
    assert "Make leader" not in browser.js("document.querySelector('.menu[aria-label=broker-a-11]').textContent")
    for screen in ("light", "phone"):
        browser.screen(screen)
        browser.look(f"sites-{screen}")
    browser.open("#/")


class TwoSites(Empty, Cluster):
    """Node 1 in the site `main`, and node 2 as its standby in the site `west`."""

    def start(self):
        self.name_servers = [NameServer(self, 1)]
        for number, site in [(1, "main"), (2, "west")]:
            options = [f"--site={site}", f"--name-servers={self.endpoint()}", *OneNode.options]
            self.nodes[number] = Node(self, number, [1, 2], *options)
        self.here = self.nodes[1]
        until("a leader", self.leader)


def site_switch(browser, _):
    """Makes a real standby the active site after the preview, and switches back."""
    with own_cluster(browser, TwoSites) as cluster:
        browser.open("#/nodes")
        for site, old, new in [("west", 1, 2), ("main", 2, 1)]:
            open_dialog(browser, f"Switch to site {site}")
            browser.sees(f"broker-a-{new}", "Ready to switch", within=f"{DIALOG} .preview")
            assert cluster.voters() == {old: "LEADER"}, "the preview has switched"
            look_everywhere(browser, "site-switch")
            confirm(browser)
            until("the new voter", lambda new=new: cluster.voters() == {new: "LEADER"})
            browser.sees(f"{site}\tbroker-a\tActive site", within=SITE_ROWS)


PARTS = [sites, site_switch]
