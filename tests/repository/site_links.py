"""Builds the site, and checks that every link and anchor has its target in it, and that it loads nothing from elsewhere.

mdBook renders only the pages that docs/README.md lists, so a link to any other Markdown file is broken.
"""

import argparse
import html.parser
import pathlib
import subprocess
import sys
import urllib.parse

from tests.common.suite import ROOT


class Page(html.parser.HTMLParser):
    def __init__(self, path: pathlib.Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.links: list[str] = []
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and not (tag == "a" and urllib.parse.urlsplit(value).scheme):
                self.links.append(urllib.parse.unquote(value))


def broken_links(site: pathlib.Path) -> list[str]:
    files = {path for path in site.rglob("*") if path.is_file()}
    pages = {path: Page(path) for path in sorted(files) if path.suffix == ".html"}
    broken = []
    for path, page in pages.items():
        for link in page.links:
            name, _, anchor = link.partition("#")
            target = (path.parent / name).resolve() if name else path
            if target not in files or (target in pages and anchor not in pages[target].anchors):
                broken.append(f"{path.relative_to(site)}: {link}")
    print(f"checked {sum(len(page.links) for page in pages.values())} links on {len(pages)} pages")
    return broken


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    built = subprocess.run([ROOT / "scripts/site"], capture_output=True, text=True, check=False)
    # mdBook only warns about text that it mistakes for an HTML tag, and hides it.
    if built.returncode != 0 or "WARN" in built.stderr:
        sys.exit(built.stderr)
    if broken := broken_links(pathlib.Path(built.stdout.strip()).resolve(strict=True).parent):
        sys.exit("\n".join(["These have no target, or docs/README.md does not list it:", *broken]))
