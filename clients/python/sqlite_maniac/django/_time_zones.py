"""Describes time zones to the router, so that a mirror converts times by Python's own rules."""

from __future__ import annotations

import functools
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from django.db.backends.utils import split_tzname_delta

#: The starts of 1900 and of 2100, in seconds since 1970.
_FIRST, _LAST = -2_208_988_800, 4_102_444_800
#: zoneinfo does not list transitions. The closest two of any zone are almost four days apart.
_STEP = 3 * 86_400


def transitions(name: str) -> str:
    """Returns the text that docs/format.md describes, for a name as Django's SQL functions take it."""
    name, sign, offset = split_tzname_delta(name)
    hours, minutes = map(int, (offset or "0:0").split(":"))
    return _search(
        ZoneInfo(name or "UTC"), (hours * 3600 + minutes * 60) * (-1 if sign == "-" else 1)
    )


@functools.lru_cache(maxsize=1024)
def _search(zone: ZoneInfo, shift: int) -> str:
    """Django adds `shift` seconds to a time before it converts it."""

    def offset(time: int) -> timedelta:
        return zone.utcoffset(datetime.fromtimestamp(time + shift, zone))

    starts, current = [_FIRST], offset(_FIRST)
    for high in [*range(_FIRST, _LAST, _STEP), _LAST]:
        if offset(high) != current:
            low = high - _STEP
            while high - low > 1:
                middle = (low + high) // 2
                low, high = (middle, high) if offset(middle) == current else (low, middle)
            starts.append(high)
            current = offset(high)
    return "".join(
        f"{start:+011}{int(offset(start).total_seconds()) + shift:+07}"
        for start in [*starts, _LAST]
    )
