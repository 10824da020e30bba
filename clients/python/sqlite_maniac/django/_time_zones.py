"""Describes time zones to the router, so that a mirror converts times by Python's own rules."""

from __future__ import annotations

import functools
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from django.db.backends.utils import split_tzname_delta

#: The starts of 1900 and of 2100, in seconds since 1970.
_FIRST = -2_208_988_800
_LAST = 4_102_444_800
#: zoneinfo does not list transitions, so they are searched for in steps of this many seconds. No
#: step can hold two, because the closest two of any zone are almost four days apart.
_STEP = 3 * 86_400


def transitions(name: str) -> str:
    """Returns the text that docs/format.md describes, for a name as Django's SQL functions take it."""
    name, sign, offset = split_tzname_delta(name)
    hours, minutes = map(int, (offset or "0:0").split(":"))
    shift = hours * 3600 + minutes * 60
    if sign == "-":
        shift = -shift
    return _search(ZoneInfo(name or "UTC"), shift)


@functools.lru_cache(maxsize=1024)
def _search(zone: ZoneInfo, shift: int) -> str:
    """Returns the times at which a zone's offset changes, each with the offset from then on.

    Django adds `shift` seconds to a time before it converts it, so both include that shift.
    """

    def offset(time: int) -> timedelta:
        return zone.utcoffset(datetime.fromtimestamp(time + shift, zone))

    starts = [_FIRST]
    current = offset(_FIRST)
    for high in [*range(_FIRST, _LAST, _STEP), _LAST]:
        if offset(high) != current:
            # The offset changes within this step. Find the exact second by bisection.
            low = high - _STEP
            while high - low > 1:
                middle = (low + high) // 2
                if offset(middle) == current:
                    low = middle
                else:
                    high = middle
            starts.append(high)
            current = offset(high)
    return "".join(
        f"{start:+011}{int(offset(start).total_seconds()) + shift:+07}"
        for start in [*starts, _LAST]
    )
