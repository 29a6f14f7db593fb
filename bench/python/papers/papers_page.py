"""Writes the page and the pictures of `make papers` from the stored records."""

from __future__ import annotations

import importlib
import re
import textwrap
from pathlib import Path

from measured import Rows
from paper import Paper, Parts

_WIDTH = 120
_MET = {True: "yes", False: "**no**", None: "runs are missing"}
_HEAD = """`make papers` runs the shipped code, and writes this page from the records in `papers/`,
which have every run with its settings. It needs root. Everything ran on one machine without a GPU,
beside other programs, so the models are tiny and the links are emulated."""


def find_papers() -> dict[str, Paper]:
    """Returns the papers by name, the oldest first."""
    modules = [path.stem for path in Path(__file__).parent.glob("paper_*.py")]
    found = {one.removeprefix("paper_"): importlib.import_module(one).PAPER for one in modules}
    return dict(sorted(found.items(), key=lambda item: item[1].arxiv))


def stored(folder: Path) -> dict[str, tuple[Paper, Parts]]:
    """Returns the papers that have a record of every part."""
    whole = {}
    for name, paper in find_papers().items():
        paths = {part: folder / f"{name}-{part}.json" for part in paper.parts}
        if all(path.exists() for path in paths.values()):
            whole[name] = paper, {part: Rows.load(path) for part, path in paths.items()}
    return whole


def page(folder: Path) -> str:
    """Returns the text of FOLDER.md."""
    blocks = ["# The papers beside atoll", _wrapped(_HEAD)]
    for name, (paper, parts) in stored(folder).items():
        blocks += _blocks(name, paper, parts, f"{folder.name}/{name}.svg")
    return "\n\n".join(blocks) + "\n"


def _blocks(name: str, paper: Paper, parts: Parts, picture: str) -> list[str]:
    section = paper.write(parts)
    source = f"[The paper](https://arxiv.org/abs/{paper.arxiv})"
    machines = " and on ".join(dict.fromkeys(rows.machine for rows in parts.values()))
    goals = [f"| {x.what} | {x.goal} | {x.ours} | {_MET[x.is_met]} |" for x in section.goals]
    return [
        f"## {paper.title}",
        _wrapped(f"**{source}:** {section.claim}"),
        _wrapped(f"**Ours,** from `make papers ONLY={name}` on {machines}:"),
        "\n".join(["| measure | goal | ours | met |", "|---|---|---|---|", *goals]),
        f"![{paper.title}: the measurements behind these figures]({picture})",
        *map(_wrapped, section.findings),
        "**How our setting differs:**",
        "\n".join(_wrapped(f"- {item}", "  ") for item in section.setting),
    ]


def _wrapped(text: str, indent: str = "") -> str:
    """Keeps a number with its per cent sign, and a link or a piece of code on one line."""
    whole = re.compile(r"\d %|`[^`]*`|\[[^\]]*\]\(")
    tied = whole.sub(lambda found: found[0].replace(" ", "\0"), " ".join(text.split()))
    lines = textwrap.fill(
        tied, _WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return lines.replace("\0", " ")


def draw(paper: Paper, parts: Parts, path: Path) -> None:
    """Writes a paper's picture, in the format that the path's ending names."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    style = {
        "svg.hashsalt": path.name,  # The same records then give the same file.
        "svg.fonttype": "none",
        "font.size": 9,
        "axes.titlesize": 10,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "legend.frameon": False,
    }
    with rc_context(style):
        figure = Figure(figsize=(9, 3.4), layout="constrained")
        paper.draw(parts, figure)
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
