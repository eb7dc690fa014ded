"""Tests users and policies, teams, the audit trail, sessions, the protection against other sites, and a broker without access control."""

from harness import SECRET, Node, until
from steps import blocked

PAGES = {
    "users": ("#/users", "checkout", "Topic:orders"),
    "teams": ("#/teams", "logistics-*", "group:logistics"),
    "audit": ("#/audit?kind=CHANGE&search=create_team", "create_team", "logistics"),
    "api": ("#/api", "/v1/topics/{topic}/messages"),
}


def users(browser, cluster):
    """Checks that each change to a user takes effect on that user's requests."""
    def sends(status, secret="first-secret"):
        until(f"status {status}", lambda: cluster.here.status("POST", "topics/orders/messages", fields=b"{}", keys=f"kiosk:{secret}") == status)

    browser.open("#/users")
    assert blocked(browser).count("the last super user") == 2, blocked(browser)
    browser.act("Create user", "create_user", name="kiosk", key="first-secret")
    sends(403)
    browser.act("Add policy", "update_policies", of="kiosk", type="Topic", pattern="ord*", source_ips="127.0.0.0/8", decision="allow")
    sends(200)
    browser.act("Disable", "update_user", of="kiosk")
    sends(401)
    browser.act("Enable", "update_user", of="kiosk")
    sends(200)
    browser.act("Delete policy", "update_policies", of="kiosk, Topic:ord*")
    sends(403)
    browser.act("Edit", "update_user", of="kiosk", key="second-secret", is_super=True)
    sends(200, "second-secret")
    # The page still shows a super user. A new key must not restore that role.
    cluster.here.call("PATCH", "/v1/users/kiosk", {"is_super": False})
    assert "--super" not in browser.act("Edit", "update_user", of="kiosk", key="third-secret")
    sends(403, "third-secret")
    browser.act("Delete", "delete_user", of="kiosk", name="kiosk")
    sends(401, "third-secret")


def teams(browser, cluster):
    """Checks changes to a team, what its administrator sees, and the search for them in the audit trail."""
    here = cluster.here
    team = lambda: next((it["team"] for it in here.get("teams")["teams"] if it["team"]["name"] == "depot"), None)
    here.post("users", {"name": "dana", "secret": {"key": SECRET}})
    browser.open("#/teams")
    browser.act("Create team", "create_team", name="depot", administrators="dana", topics_max="2", stored_bytes_max="1.5")
    here.post("topics", {"name": "depot-parcels", "queue_count": 1})
    browser.sees("depot-*", "1 of 2", "of 1.5 GiB")
    # An edit must keep a change that the dialog has not seen.
    browser.press("Edit", of="depot")
    here.call("PUT", "/v1/teams/depot", {**team(), "queues_max": 7})
    browser.fill("dialog.modal", retention_max_ms="48")
    assert "--max-retention 48h" in browser.try_command("dialog.modal")
    browser.press("Save")
    browser.sees("48 h", "1 of 7")
    assert team()["stored_bytes_max"] == 3 << 29

    browser.press("Sign out")
    browser.sign_in("dana", SECRET)
    try:
        browser.sees("depot-*")
        assert "logistics" not in browser.texts("main")[0] and not browser.texts("main button[aria-haspopup]")
        assert "Audit" not in browser.texts(".sidebar nav a")
        browser.press("Users")
        browser.press("Create user")
        assert "Super user" not in browser.texts("dialog.modal")[0]
        browser.fill("dialog.modal", name="depot-scanner")
        browser.press("Create user")
        browser.counts("dialog.modal", 0)
        browser.sees("depot-scanner")
    finally:
        browser.open("#/teams")
        browser.press("Sign out")
        browser.sign_in()
    browser.act("Delete", "delete_team", of="depot", name="depot")
    assert not team()
    browser.expect_errors("status of 401")

    browser.open("#/audit")
    browser.fill("main", actor="dana", kind="CHANGE", search="depot-scanner")
    browser.press("Search")
    browser.counts("tbody tr", 1)
    browser.sees("dana", "127.0.0.1", "create_user", "Allowed", within="tbody")
    browser.try_command("main")
    for path in ["users/dana", "users/depot-scanner", "topics/depot-parcels"]:
        here.call("DELETE", f"/v1/{path}")


def access(browser, cluster):
    """Checks cross-site requests, the Content Security Policy, signing out and in, and a restricted user."""
    here = cluster.here
    # Another port on the same host is the hardest case, because the browser includes the cookie.
    browser.driver.get(f"http://{cluster.follower().http}/metrics")
    browser.js("fetch(arguments[0], { method: 'POST', mode: 'no-cors', credentials: 'include', body: arguments[1] }).then(() => {})",
               f"http://{here.http}/v1/topics", '{"name": "forged"}')
    browser.expect_errors("status of 403", "favicon.ico")
    assert here.status("GET", "topics/forged") == 404
    browser.open("#/")
    assert browser.js("document.cookie") == "", "scripts can read the cookie"
    browser.js("document.body.append(Object.assign(document.createElement('script'), { textContent: 'window.hasRun = true' }))")
    assert not browser.js("window.hasRun")
    browser.expect_errors("Content Security Policy")
    [cookie] = browser.driver.get_cookies()
    browser.press("Sign out")
    browser.sees("Sign in", within="h1")
    browser.look("sign-in")
    browser.driver.add_cookie(cookie)
    assert browser.js("fetch('v1/topics').then((it) => it.status)") == 401, "the session is still valid after signing out"
    browser.sign_in(secret="wrong-secret")
    browser.counts("[role=alert]", 1)
    browser.sign_in("checkout", SECRET)
    browser.sees("checkout", within="header")
    browser.open("#/")
    browser.sees("Consumer lag")
    browser.look("team-overview")
    pages = browser.texts(".sidebar nav a")
    assert "Clients" in pages and "Users" not in pages and "Nodes" not in pages and "Audit" not in pages, pages
    browser.open("#/topics")
    browser.sees("orders")
    browser.open("#/users")
    browser.sees("super user", within="[role=alert]")
    browser.press("Sign out")
    browser.sign_in()
    browser.sees("Topic:orders")
    browser.sees("Users", "Nodes", within=".sidebar nav")
    browser.expect_errors("status of 401", "status of 403")


def fresh(browser, cluster):
    """Checks a new broker without access control: empty pages, and read-only access through a proxy."""
    node = Node(cluster, 9, [9])
    until("the new broker", lambda: node.get("users"))
    for name, text in [("", "First steps"), ("topics", "No topics yet"), ("groups", "No consumer groups yet"), ("messages", "Messages"),
                       ("dead-letters", "No dead letters"), ("pending", "Pending"), ("users", "Create a super user first"),
                       ("teams", "No teams yet"), ("audit", "No events found")]:
        browser.open(f"#/{name}", node.http)
        browser.sees(text)
        browser.look(f"empty-{name or 'overview'}")
    set_headers = lambda headers: browser.driver.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": headers})
    browser.driver.execute_cdp_cmd("Network.enable", {})
    set_headers({"X-Forwarded-For": "192.0.2.1"})
    try:
        browser.open("#/topics", node.http)
        browser.sees("only shows statistics", within="body")
        assert not browser.texts("main button[aria-haspopup]")
        assert browser.js("fetch('v1/topics', { method: 'POST', body: '{\"name\": \"a\"}' }).then((it) => it.status)") == 403
    finally:
        set_headers({})
    browser.expect_errors("status of 403")
    browser.open("#/")
    node.kill()


PARTS = [users, teams, access, fresh]
