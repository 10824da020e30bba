//! Holds a value for each side of a merge, or for each of its three versions.

use std::ops::{Index, IndexMut};

/// One side of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Ours,
    Theirs,
}

impl Side {
    pub(crate) const BOTH: [Side; 2] = [Side::Ours, Side::Theirs];

    pub(crate) fn other(self) -> Side {
        match self {
            Side::Ours => Side::Theirs,
            Side::Theirs => Side::Ours,
        }
    }
}

/// A value for each side of a merge. All methods visit our side first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pair<T> {
    pub ours: T,
    pub theirs: T,
}

impl<T> Pair<T> {
    pub(crate) fn from_fn(value_of: impl FnMut(Side) -> T) -> Pair<T> {
        let [ours, theirs] = Side::BOTH.map(value_of);
        Pair { ours, theirs }
    }

    pub(crate) fn as_ref(&self) -> Pair<&T> {
        Pair::from_fn(|side| &self[side])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.as_ref().into_iter()
    }

    pub(crate) fn map<U>(self, mut convert: impl FnMut(T) -> U) -> Pair<U> {
        Pair {
            ours: convert(self.ours),
            theirs: convert(self.theirs),
        }
    }

    pub(crate) fn try_map<U, E>(
        self,
        mut convert: impl FnMut(T) -> Result<U, E>,
    ) -> Result<Pair<U>, E> {
        Ok(Pair {
            ours: convert(self.ours)?,
            theirs: convert(self.theirs)?,
        })
    }

    pub(crate) fn with_base(self, base: T) -> ThreeWay<T> {
        let Pair { ours, theirs } = self;
        ThreeWay { base, ours, theirs }
    }
}

impl<T> IntoIterator for Pair<T> {
    type Item = T;
    type IntoIter = std::array::IntoIter<T, 2>;

    fn into_iter(self) -> Self::IntoIter {
        [self.ours, self.theirs].into_iter()
    }
}

impl<T> Index<Side> for Pair<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        match side {
            Side::Ours => &self.ours,
            Side::Theirs => &self.theirs,
        }
    }
}

impl<T> IndexMut<Side> for Pair<T> {
    fn index_mut(&mut self, side: Side) -> &mut T {
        match side {
            Side::Ours => &mut self.ours,
            Side::Theirs => &mut self.theirs,
        }
    }
}

/// The part that one of the three versions plays in a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Base,
    Side(Side),
}

impl Role {
    pub(crate) const ALL: [Role; 3] =
        [Role::Base, Role::Side(Side::Ours), Role::Side(Side::Theirs)];
}

/// A value for the base and for each side of a merge. All methods visit them in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ThreeWay<T> {
    pub base: T,
    pub ours: T,
    pub theirs: T,
}

impl<T> ThreeWay<T> {
    pub(crate) fn from_fn(value_of: impl FnMut(Role) -> T) -> ThreeWay<T> {
        let [base, ours, theirs] = Role::ALL.map(value_of);
        ThreeWay { base, ours, theirs }
    }

    pub(crate) fn as_ref(&self) -> ThreeWay<&T> {
        ThreeWay::from_fn(|role| &self[role])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        [&self.base, &self.ours, &self.theirs].into_iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        [&mut self.base, &mut self.ours, &mut self.theirs].into_iter()
    }

    pub(crate) fn map<U>(self, mut convert: impl FnMut(T) -> U) -> ThreeWay<U> {
        ThreeWay {
            base: convert(self.base),
            ours: convert(self.ours),
            theirs: convert(self.theirs),
        }
    }

    pub(crate) fn try_map<U, E>(
        self,
        mut convert: impl FnMut(T) -> Result<U, E>,
    ) -> Result<ThreeWay<U>, E> {
        Ok(ThreeWay {
            base: convert(self.base)?,
            ours: convert(self.ours)?,
            theirs: convert(self.theirs)?,
        })
    }
}

impl<T> Index<Role> for ThreeWay<T> {
    type Output = T;

    fn index(&self, role: Role) -> &T {
        match role {
            Role::Base => &self.base,
            Role::Side(Side::Ours) => &self.ours,
            Role::Side(Side::Theirs) => &self.theirs,
        }
    }
}

impl<T> IndexMut<Role> for ThreeWay<T> {
    fn index_mut(&mut self, role: Role) -> &mut T {
        match role {
            Role::Base => &mut self.base,
            Role::Side(Side::Ours) => &mut self.ours,
            Role::Side(Side::Theirs) => &mut self.theirs,
        }
    }
}

impl<T> Index<Side> for ThreeWay<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        &self[Role::Side(side)]
    }
}
