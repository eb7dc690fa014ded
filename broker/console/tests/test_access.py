"""Tests users and policies, sessions, the protection against other sites, and a broker without access control."""

from harness import SECRET, Node, until

PAGES = {
    "users": ("#/users", "checkout", "Topic:orders"),
    "api": ("#/api", "/v1/topics/{topic}/messages"),
}


def users(browser, cluster):
    """Checks that each change to a user takes effect on that user's requests."""
    def sends(status, secret="first-secret"):
        until(f"status {status}", lambda: cluster.here.status("POST", "topics/orders/messages", fields=b"{}", keys=f"kiosk:{secret}") == status)

    browser.open("#/users")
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
    assert "Clients" in pages and "Users" not in pages and "Nodes" not in pages, pages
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
                       ("dead-letters", "No dead letters"), ("pending", "Pending"), ("users", "Create a super user first")]:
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


PARTS = [users, access, fresh]
