"""An mdBook preprocessor that makes relative links work in the site as they do in the repository.

Pages link to files outside docs/, such as ARCHITECTURE.md or an example. The site cannot point to a Git forge, because
it must also work offline, so this script adds each linked file as a page below the chapter "Repository files". A
Markdown file is rendered, any other file is shown as code, and a directory is shown as its README or as a list.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from markdown_links import LINK

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
PARENT_CHAPTER = "Repository files"


def site_path(file):
    """Returns the path of the file's page, relative to the root of the site."""
    if file.is_relative_to(DOCS):
        path = file.relative_to(DOCS)
    elif file.suffix == ".md":
        path = "repository" / file.relative_to(ROOT)
    else:
        path = Path("repository", f"{file.relative_to(ROOT)}.md")
    return path.with_name("index.md") if path.name == "README.md" else path


def rewrite_links(text, file, linked):
    """Points the links in the text of `file` to pages of the site, and appends new outside targets to `linked`."""

    def rewrite(match):
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not target.exists():
            sys.exit(f"error: {file.relative_to(ROOT)} links to {match['path']}, which does not exist")
        if (target / "README.md").is_file():
            target /= "README.md"
        if not target.is_relative_to(DOCS) and target not in linked:
            linked.append(target)
        return match["start"] + os.path.relpath(site_path(target), site_path(file).parent)

    return LINK.sub(rewrite, text)


def markdown(file):
    """Returns the text of the page for a file or directory outside docs/."""
    if file.suffix == ".md":
        return file.read_text()
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_file():
        return f"{title}``````{file.suffix[1:] or 'text'}\n{file.read_text().rstrip()}\n``````\n"
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = sorted(subprocess.check_output(command, cwd=file, text=True).splitlines())
    return title + "".join(f"- [`{name}`]({file.name}/{name})\n" for name in names if (file / name).is_file())


def chapters(items):
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def main():
    # mdBook first asks whether the preprocessor supports the renderer.
    if sys.argv[1:2] == ["supports"]:
        return
    _, book = json.load(sys.stdin)
    linked = []
    for chapter in chapters(book["items"]):
        chapter["content"] = rewrite_links(chapter["content"], DOCS / chapter["source_path"], linked)
    parent = next(chapter for chapter in chapters(book["items"]) if chapter["name"] == PARENT_CHAPTER)
    pages = {}
    # The list grows during the loop, because added pages have links, too.
    for file in linked:
        is_code = file.is_file() and file.suffix != ".md"
        pages[file] = markdown(file) if is_code else rewrite_links(markdown(file), file, linked)
    for number, (file, content) in enumerate(sorted(pages.items()), 1):
        chapter = {
            "name": str(file.relative_to(ROOT)),
            "content": content,
            "number": [*parent["number"], number],
            "sub_items": [],
            "path": str(site_path(file)),
            "source_path": None,
            "parent_names": [PARENT_CHAPTER],
        }
        parent["sub_items"].append({"Chapter": chapter})
    json.dump(book, sys.stdout)


main()
