"""Moves the wall clock of processes with libfaketime. Their monotonic clock stays real."""

import os


def set_clock(seconds):
    """Sets the clock's offset from the real time."""
    with open("clock.new", "w") as file:
        file.write(f"+{seconds:.3f}\n")
    os.replace("clock.new", "clock")


def fake_clock_of_children():
    """Makes the processes that start from now on obey `set_clock`."""
    set_clock(0)
    os.environ.update(
        LD_PRELOAD="/usr/$LIB/faketime/libfaketimeMT.so.1",
        FAKETIME_TIMESTAMP_FILE=os.path.abspath("clock"),
        FAKETIME_NO_CACHE="1",
        FAKETIME_FORCE_MONOTONIC_FIX="0",
        DONT_FAKE_MONOTONIC="1",
        NO_FAKE_STAT="1",
    )
