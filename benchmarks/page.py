"""Rewrites the generated sections of docs/internals/performance.md."""

import re
import sys
from pathlib import Path

PAGE = Path(__file__).resolve().parent.parent / "docs/internals/performance.md"


def replace_sections(sections):
    """For each name in `sections`, replaces the text between `<!-- generated: NAME -->` and `<!-- end -->`."""
    page = PAGE.read_text()
    for name, text in sections.items():
        start = f"<!-- generated: {name} -->"
        page, count = re.subn(f"{start}.*?<!-- end -->", lambda _: f"{start}\n\n{text}\n\n<!-- end -->", page, flags=re.DOTALL)
        if count != 1:
            sys.exit(f"{PAGE} must contain {start} once, but contains it {count} times")
    PAGE.write_text(page)
