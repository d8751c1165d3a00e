"""Runs the code of a page in docs/. In: FRAMEWORKS, the folder of libraries that e2e/frameworks/run made."""

import json
import os
import pathlib
import re
import subprocess
from typing import Any

DOCS = pathlib.Path(__file__).resolve().parents[2] / "docs"
LIBRARIES = pathlib.Path(os.environ.get("FRAMEWORKS", "~/.cache/ringmaster/tools/frameworks")).expanduser()


def code(page: str, language: str, ports: dict[int, int] | None = None) -> str:
    """`ports` says which port stands for each one that the page names."""
    text = "\n".join(re.findall(rf"^```{language}\n(.*?)^```$", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL))
    for named, port in (ports or {}).items():
        text = text.replace(str(named), str(port))
    return text


def run_python(page: str, cache: object = None, ports: dict[int, int] | None = None) -> dict[str, Any]:
    """The names that the page's code defines."""
    names = {"cache": cache}
    exec(compile(code(page, "python", ports), page, "exec"), names)  # noqa: S102
    return names


def run_javascript(page: str, before: str, after: str, ports: dict[int, int] | None = None) -> Any:
    """What the page's code and the lines around it print, read as JSON."""
    program = "\n".join([before, code(page, "js", ports), after])
    words = ["node", "--input-type=module", "--eval", program]
    return json.loads(subprocess.check_output(words, cwd=LIBRARIES / "node", timeout=60))
