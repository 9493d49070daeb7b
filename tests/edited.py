"""Edits of the chapters' exported functions, for the duration of a test."""

import inspect
import linecache
from collections.abc import Callable, Generator
from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def edited(function: Callable, old: str, new: str) -> Generator[None]:
    """Replace text in a function, as if its notebook had been edited and exported."""
    function = inspect.unwrap(function)
    source = inspect.getsource(function)
    assert source.count(old) == 1, f"{function.__name__} has {old!r} {source.count(old)} times"
    source, names = source.replace(old, new), dict(function.__globals__)
    exec(compile(source, file := f"edited-{function.__name__}", "exec"), names)
    original, function.__code__ = function.__code__, inspect.unwrap(names[function.__name__]).__code__
    try:
        with patch.dict(linecache.cache, {file: (len(source), None, source.splitlines(keepends=True), file)}):
            yield
    finally:
        function.__code__ = original
