"""Finds the relative links in Markdown text, for the documentation site and for the packaged documentation."""

import re

# Matches either code, which contains no links, or the target of a relative link in Markdown or HTML. Only a link has the
# groups `start` and `path`.
LINK = re.compile(r"""(?ms)^ *```.*?^ *```|`[^`\n]*`|(?P<start>\]\(| src="| href=")(?!\w+:)(?P<path>[^)"#\s]+)""")


def relative_links(text):
    """Returns the path of each relative link, without its anchor."""
    return [match["path"] for match in LINK.finditer(text) if match["path"]]
