"""Generates combinations of factors in which every possible pair of levels occurs.

`factors` maps each name to its levels. A combination maps the names of the factors that apply to it
to the indexes of their levels. `applies(name, levels)` says whether a factor applies beside the
levels that the factors before it have.
"""

import ast
import itertools
import os
import random

# A set of levels counts as impossible if this many random combinations cannot have it.
ATTEMPTS = 400


class Space:
    """The valid combinations of some factors."""

    def __init__(self, factors, applies, rng):
        self.factors = factors
        self.applies = applies
        self.rng = rng

    def levels(self, combination):
        """Returns the level of each factor that applies."""
        return {name: self.factors[name][index] for name, index in combination.items()}

    def pairwise(self):
        """Returns few combinations that together have every possible pair, by a greedy search."""
        choices = self._choices()
        uncovered = {
            (one, other) for one, other in itertools.combinations(choices, 2) if one[0] != other[0]
        }
        combinations = []
        for pair in sorted(uncovered):
            if pair not in uncovered:
                continue
            combination = self._having(dict(pair))
            if combination:
                combination = self._improve(combination, dict(pair), uncovered)
                uncovered -= pairs_of(combination)
                combinations.append(combination)
        return combinations

    def with_random_triple(self):
        """Returns a random combination that was built around three random levels."""
        while True:
            triple = dict(self.rng.sample(self._choices(), 3))
            if combination := self._having(triple):
                return combination

    def _choices(self):
        return [
            (name, index) for name, levels in self.factors.items() for index in range(len(levels))
        ]

    def _complete(self, wanted):
        """Returns a valid combination with the wanted levels where they apply, or random ones."""
        combination = {}
        levels = {}
        for name, candidates in self.factors.items():
            if self.applies(name, levels):
                combination[name] = wanted.get(name, self.rng.randrange(len(candidates)))
                levels[name] = candidates[combination[name]]
        return combination

    def _having(self, required):
        """Returns a random combination with all required levels, or None if there is none."""
        for _ in range(ATTEMPTS):
            combination = self._complete(required)
            if required.items() <= combination.items():
                return combination
        return None

    def _improve(self, combination, required, uncovered):
        """Changes one level at a time, as long as that covers more pairs."""
        best = len(pairs_of(combination) & uncovered)
        has_improved = True
        while has_improved:
            has_improved = False
            for name, index in self._choices():
                candidate = self._complete(combination | {name: index})
                score = len(pairs_of(candidate) & uncovered)
                if score > best and required.items() <= candidate.items():
                    combination = candidate
                    best = score
                    has_improved = True
        return combination


def select(selection, factors, sample, applies=lambda name, levels: True):
    """Returns the levels of each combination that a test's argument selects.

    `selection` is `sample`, `pairs:PART/PARTS`, `triples`, or the text of one combination. Each
    entry of `sample` has the levels that differ from the first ones of `factors`.
    """
    if selection == "sample":
        defaults = {name: levels[0] for name, levels in factors.items()}
        return [defaults | levels for levels in sample]
    if selection == "triples":
        space = Space(factors, applies, random.Random(int(os.environ.get("MANIAC_SEED", 1))))
        cases = int(os.environ.get("MANIAC_CASES", 4))
        return [space.levels(space.with_random_triple()) for _ in range(cases)]
    if selection.startswith("pairs:"):
        part, parts = map(int, selection.removeprefix("pairs:").split("/"))
        space = Space(factors, applies, random.Random(1))
        return [space.levels(combination) for combination in space.pairwise()[part - 1 :: parts]]
    return [ast.literal_eval(selection)]


def pairs_of(combination):
    return set(itertools.combinations(combination.items(), 2))
