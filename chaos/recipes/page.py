"""Reads the code blocks of docs/guides/recipes.md."""

import re
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs/guides/recipes.md"

# The first lines of shell blocks. That of any other block is a file name.
ROLES = ("Server", "Operator", "Each worker", "Client", "Link")

# The beginnings of sections that no check runs.
UNCHECKED = ("*Untested.*", "*Tested by hand")


@dataclass
class Section:
    is_untested: bool
    # By their first line, without the comment marker.
    blocks: dict[str, str]

    def files(self) -> dict[str, str]:
        return {name: text for name, text in self.blocks.items() if name not in ROLES}


def read() -> dict[str, Section]:
    """The sections by title."""
    sections = {}
    for part in PAGE.read_text().split("\n## ")[1:]:
        title, text = part.split("\n", 1)
        blocks: dict[str, str] = {}
        for language, code in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
            label = code.split("\n", 1)[0].lstrip("#/ ")
            is_valid = label in ROLES if language == "sh" else re.fullmatch(r"\w+\.(py|mjs|toml)", label)
            if not is_valid or label in blocks:
                raise ValueError(f"{PAGE}, {title}: {label!r} must be unique, and a file name or one of {ROLES}")
            blocks[label] = code
        sections[title] = Section(text.lstrip().startswith(UNCHECKED), blocks)
    return sections
