"""Assertions that show the actual value when they fail."""

import contextlib


def assert_equal(actual, expected):
    assert actual == expected, f"expected {expected!r}, but got {actual!r}"


@contextlib.contextmanager
def raises(kind, text):
    """Asserts that a with block raises an exception of this kind, whose message has the text."""
    try:
        yield
    except kind as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no {kind.__name__} with {text!r}")
