"""Adds the files outside docs/ to the site, so that the same links work there and in a clone."""

import json
import os
import re
from pathlib import Path

from mkdocs.structure.files import File

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
#: The page that shows each file outside docs/.
PAGES = {
    **{path: path.name for path in ROOT.glob("*.md")},
    **{
        path: f"{path.relative_to(ROOT)}.md"
        for path in ROOT.glob("examples/**/*")
        if path.suffix in (".py", ".c", ".sh", ".ipynb")
    },
    ROOT / "README.md": "index.md",
}
SOURCES = {page: path for path, page in PAGES.items()}


def _cell_as_markdown(cell):
    source = "".join(cell["source"])
    if cell["cell_type"] == "markdown":
        return source
    pictures = [output["data"]["image/png"] for output in cell["outputs"]]
    return f"```python\n{source}\n```" + "".join(f"\n\n![](data:image/png;base64,{it})" for it in pictures)


def on_files(files, config):
    """Add the outside pages, with programs as listings, and an index of the internals."""
    for path, page in PAGES.items():
        text = path.read_text(encoding="utf-8")
        if path.suffix == ".ipynb":
            text = "\n\n".join(map(_cell_as_markdown, json.loads(text)["cells"]))
        elif path.suffix != ".md":
            text = f"# {path.name}\n\n````{path.suffix[1:]}\n{text}````\n"
        files.append(File.generated(config, page, content=text))
    links = "".join(f"* [{path.stem}]({path.name})\n" for path in sorted(DOCS.glob("internals/*.md")))
    files.append(File.generated(config, "internals/index.md", content=f"# Design notes\n\n{links}"))
    return files


def on_page_markdown(markdown, page, **_):
    """Translate links between files into links between pages."""
    here = DOCS / page.file.src_uri
    source = SOURCES.get(page.file.src_uri, here)

    def translate(link):
        target = (source.parent / link[0]).resolve()
        shown = target / "index.md" if target.is_dir() else DOCS / PAGES.get(target, target)
        return os.path.relpath(shown, here.parent) if target.exists() else link[0]

    return re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", translate, markdown)
