"""Runs the body of a script's `for` loop once more, on copies of its variables.

A loop with Accelerate has its loss in no function. Further turns of the loop itself would advance
`enumerate`, the script's counters and its schedules.

Thread: the user's.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import linecache
from types import FrameType
from typing import Any

from atoll.restoring import frames
from atoll.trainers.loop.traceless import Reached


class Body:
    """The body of the loop that is asking for its first batch. It needs the script's source."""

    def __init__(self) -> None:
        frame: Any = inspect.currentframe()
        while frame.f_back and _is_passed_through(frame):  # Such as a progress bar.
            frame = frame.f_back
        self._globals, self._file = frame.f_globals, frame.f_code.co_filename
        source = "".join(linecache.getlines(self._file, self._globals))
        loops: list[ast.For] = []
        with contextlib.suppress(SyntaxError):  # The file has changed.
            loops = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.For)]
        at = frame.f_lineno
        self._loop = next((n for n in loops if n.lineno <= at <= (n.iter.end_lineno or 0)), None)
        known = self._globals | frames.parts_of(frame)
        nodes = ast.walk(self._loop or ast.Pass())
        names = {node.id for node in nodes if isinstance(node, ast.Name)}
        self.variables = {name: known[name] for name in sorted(names & known.keys())}
        """The variables that the loop names."""
        self._is_numbered = False  # as by `enumerate`

    def run(self, batch: object) -> None:
        """Raises what the body raises. It does nothing if the script has no such loop."""
        if self._loop is None:
            return
        module: Any = ast.parse(f"def body(_items, {', '.join(self.variables)}): _items")
        function = module.body[0]
        loop = ast.For(self._loop.target, function.body[0].value, self._loop.body, [])
        function.body, made = [ast.copy_location(loop, self._loop)], dict[str, Any]()
        exec(compile(module, self._file, "exec"), self._globals, made)
        try:  # Only one of the two forms fits the body.
            made["body"]([(0, batch)], **self.variables)
        except Reached:
            self._is_numbered = True
            raise
        except Exception:
            if self._is_numbered:
                raise
        made["body"]([batch], **self.variables)


def _is_passed_through(frame: FrameType) -> bool:
    is_atolls = frame.f_globals.get("__name__", "").startswith("atoll.")
    is_generator = bool(frame.f_code.co_flags & inspect.CO_GENERATOR)
    return is_atolls or is_generator or frame.f_code.co_name == "__next__"
