"""Tests changing, pinning and unpinning the settings of the whole cluster."""

from steps import (
    DIALOG,
    EmptyNode,
    blocked,
    confirm,
    look_everywhere,
    offered,
    open_dialog,
    own_cluster,
    problem_of,
    submit,
)

PAGES = {"cluster-settings": ("#/cluster-settings", "retention_size", "transaction_check_max")}


def cluster_settings(browser, _):
    """Changes a setting of each type after its preview, and unpins one."""
    with own_cluster(browser, EmptyNode) as cluster:
        here = cluster.here
        before = here.get("cluster/settings")
        browser.open("#/settings?search=retention_size")
        browser.press("Cluster settings")
        browser.counts("tbody tr", len(before))

        open_dialog(browser, "Change and pin", of="retention", value="1 fortnight")
        assert "A whole number and a unit" in problem_of(browser, "value")
        browser.fill(DIALOG, value="90m")
        submit(browser)
        browser.sees("retention changes from 3d to 90m.", "older than 90m", within=f"{DIALOG} .preview")
        assert here.get("cluster/settings") == before
        look_everywhere(browser, "cluster-setting-preview")
        confirm(browser)
        browser.sees("90m Pinned")
        assert here.get("cluster/settings") == {**before, "retention_ms": 5_400_000}

        browser.act("Unpin", "update_cluster_settings", of="retention", preview="changes from 90m to 3d.")
        assert here.get("cluster/settings") == before
        for key, text, field, value in [
            ("message_size_max", "2MiB", "message_bytes_max", 2 << 20),
            ("auto_create_topics", "true", "auto_create_topics", True),
            ("transaction_check_max", "3", "transaction_check_max", 3),
            ("delay_levels", "1s 2m", "delay_levels_ms", [1000, 120_000]),
        ]:
            browser.act("Change and pin", "update_cluster_settings", of=key, preview=f"to {text}.", value=text)
            assert here.get("cluster/settings")[field] == value

        browser.open("#/nodes")
        assert "Remove" not in offered(browser) and "cannot lose its last voter" in blocked(browser)


PARTS = [cluster_settings]
