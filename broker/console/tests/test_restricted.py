"""Tests what a user with few permissions sees and is offered, and the end of a user's sessions."""

import re

from harness import SECRET, USER, until
from steps import has_cells, has_tiles, look_everywhere, offered, signed_in_as, subscribe

PAGES = {}


def restricted_user(browser, cluster):
    """Signs in as a user who may see one of a group's two topics, and change only one of two groups."""
    here = cluster.here
    for topic, count in [("shop-carts", 2), ("payroll", 40)]:
        here.post("topics", {"name": topic, "queue_count": 1})
        subscribe(here, "shop-watched", topic)
        for _ in range(count):
            here.post(f"topics/{topic}/messages", b"waiting")
    subscribe(here, "shop-own", "shop-carts")
    here.post("topics", {"name": "shop-later", "settings": {"message_types": ["DELAY"]}})
    here.post("topics/shop-later/messages?delay_ms=3600000", b"later")
    policies = [
        {"resource": "Topic:shop-*", "actions": ["Get", "List", "Sub"]},
        {"resource": "Group:shop-*", "actions": ["Get", "List"]},
        {"resource": "Group:shop-own", "actions": ["Get", "List", "Update"]},
    ]
    here.post("users", {"name": "clerk", "secret": {"key": SECRET}})
    here.post("users/clerk/policies", {"added": policies})

    def highest_lag():
        return re.findall(r"max ([\d,]+)", "".join(browser.texts(".legend")[:1]))

    browser.open("#/groups/shop-watched")
    until("the whole lag in the chart", lambda: highest_lag() == ["42"])
    with signed_in_as(browser, "clerk"):
        browser.open("#/groups/shop-watched")
        has_tiles(browser, {"Lag": "2"})
        assert until("the chart", highest_lag) == ["2"]
        assert "payroll" not in browser.texts("main")[0]
        look_everywhere(browser, "restricted-group")
        for address in [
            "",
            "topics",
            "topics/shop-carts",
            "deleted-topics",
            "groups",
            "groups/shop-watched",
            "messages?topic=shop-carts",
            "dead-letters",
            "pending?topic=shop-later",
            "clients",
            "teams",
        ]:
            browser.open(f"#/{address}")
            assert not offered(browser) and not browser.texts("[role=alert]"), (address, browser.texts("main"))
            assert "payroll" not in browser.texts("main")[0], address
        assert not {"Nodes", "Cluster settings", "Users", "Audit"} & set(browser.texts(".sidebar nav a"))
        browser.open("#/subscriptions")
        has_cells(browser, "shop-watched", {"Topic": "shop-carts", "Lag": "2"})
        browser.open("#/groups/shop-own")
        assert {"Pause", "Edit"} <= offered(browser) and "Delete" not in offered(browser), offered(browser)
        browser.press("Pause")
        browser.press("Pause delivery")
        browser.sees("Paused", within=".page-header")


def policy_notation(browser, cluster):
    """Adds a policy whose name is in the notation of the manual."""
    cluster.here.post("users", {"name": "reader", "secret": {"key": SECRET}})
    browser.open("#/users")
    browser.act("Add policy", "update_policies", of="reader", pattern="Topic:shop-*, Group:shop-*")
    [user] = [it for it in cluster.here.get("users")["users"] if it["name"] == "reader"]
    assert {it["resource"] for it in user["policies"]} == {"Topic:shop-*", "Group:shop-*"}, user


def session_of_deleted_user(browser, cluster):
    """Deletes a user who is signed in, creates it again with the same key, and reloads the page."""
    user = {"name": "returner", "secret": {"key": SECRET}, "is_super": True}
    cluster.here.post("users", user)
    browser.open("#/api")
    browser.press("Sign out")
    browser.sign_in("returner")
    try:
        browser.sees("returner", within="header")
        cluster.here.call("DELETE", "/v1/users/returner")
        cluster.here.post("users", user)
        browser.open("#/api")
        browser.sees("Sign in", within="h1")
    finally:
        browser.driver.delete_all_cookies()
        browser.enter(cluster.here)
        cluster.here.call("DELETE", "/v1/users/returner")
    browser.sees(USER, within="header")


PARTS = [restricted_user, policy_notation, session_of_deleted_user]
