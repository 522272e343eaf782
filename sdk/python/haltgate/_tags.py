"""The tags of sessions. See docs/how-to/report-usage.md."""

from __future__ import annotations

import re
from collections.abc import Mapping

_MAX_TAGS = 16
_NAME = re.compile(r"(?!\.)[A-Za-z0-9._-]{1,32}")
_VALUE = re.compile(r"(?:(?![/,=*])[!-~]){1,128}")


def session_tags(tags: object, inherited: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the inherited tags and those of a `tags` option, which take precedence."""
    if not isinstance(tags, Mapping | None):
        raise TypeError(f"tags must map names to strings, not {type(tags).__name__}")
    combined = {**(inherited or {}), **(tags or {})}
    if len(combined) > _MAX_TAGS:
        raise ValueError(f"a session can have at most {_MAX_TAGS} tags")
    for name, value in combined.items():
        if not (isinstance(name, str) and isinstance(value, str)):
            raise TypeError(f"the name and the value of the tag {name!r} must be strings")
        if not _NAME.fullmatch(name):
            raise ValueError(
                f"the tag name {name!r} must have 1 to 32 letters, digits, dots, hyphens and "
                "underscores, and must not start with a dot"
            )
        if not _VALUE.fullmatch(value):
            raise ValueError(
                f"the value of the tag {name} must have 1 to 128 visible ASCII characters other "
                "than / , = and *"
            )
    return combined
