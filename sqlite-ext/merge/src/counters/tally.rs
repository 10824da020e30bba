//! Decides the merged value of a counter in one row.
//!
//! A stored value is what the triggers have counted, plus an *offset* that the application has
//! written, such as the initial stock. The offsets are merged, and the rest is recomputed.

use maniac_base::Value;

use super::counter::Method;
use crate::conflict::Policy;
use crate::number::Number;

/// A counter of one row in one state of the database.
pub struct Count {
    pub stored: Value<'static>,
    pub recomputed: Value<'static>,
}

impl Count {
    fn offset(&self) -> Option<Number> {
        Some(Number::or_zero(&self.stored)? - Number::or_zero(&self.recomputed)?)
    }

    fn is_exact(&self) -> bool {
        is_same(&self.stored, &self.recomputed)
    }
}

/// Returns true if the values are equal as counts, for which NULL is 0.
pub fn is_same(one: &Value<'_>, other: &Value<'_>) -> bool {
    one == other || Number::or_zero(one).zip(Number::or_zero(other)).is_some_and(|(one, other)| one.is_close(other))
}

/// The counts of one row.
pub struct Tally {
    /// The counts in the base, in ours and in theirs, where the row exists and is readable.
    pub sides: [Option<Count>; 3],
    pub merged: Count,
    /// True if all three states were readable.
    pub is_complete: bool,
}

impl Tally {
    /// Returns the right value, or `None` if the counts do not determine it. `winner` decides
    /// between two changes of the offset; without one, they are added.
    pub fn value(&self, method: &Method, winner: Option<Policy>) -> Option<Value<'static>> {
        let (merged, mut sides) = (&self.merged, self.sides[1..].iter().flatten());
        // A side without the triggers may have written the merged value.
        let is_explained = match &self.sides {
            [_, Some(_), Some(_)] => true,
            _ => sides.clone().any(|side| self.is_complete || side.stored == merged.stored),
        };
        let is_exact = is_explained && sides.clone().all(Count::is_exact);
        match method {
            // An increment leaves NULL as it is.
            Method::Increments { .. } if merged.stored.is_null() && sides.clone().all(|side| side.stored.is_null()) => {
                Some(Value::Null)
            }
            _ if is_exact => Some(merged.recomputed.clone()),
            Method::Increments { is_reversible, .. } if self.is_complete => {
                (self.offset(*is_reversible, winner)? + Number::or_zero(&merged.recomputed)?).value()
            }
            _ => {
                let is_as_before = |side: &Count| side.stored == merged.stored && side.recomputed == merged.recomputed;
                let is_kept = match method {
                    Method::Formula(_) => merged.is_exact() || sides.any(is_as_before) && !self.is_changed_twice(),
                    _ if sides.clone().next().is_none() => {
                        merged.is_exact() || is_same(&merged.recomputed, &Value::Null)
                    }
                    _ => sides.any(|side| side.recomputed == merged.recomputed),
                };
                is_kept.then(|| merged.stored.clone())
            }
        }
    }

    fn is_changed_twice(&self) -> bool {
        let [base, ours, theirs] = self.sides.each_ref().map(|side| side.as_ref().map(|count| &count.stored));
        base != ours && base != theirs
    }

    fn offset(&self, is_reversible: bool, winner: Option<Policy>) -> Option<Number> {
        let (base, ours, theirs) = match &self.sides {
            [base, Some(ours), Some(theirs)] => (base.as_ref(), ours, theirs),
            [_, ours, theirs] => return ours.as_ref().or(theirs.as_ref()).unwrap_or(&self.merged).offset(),
        };
        let (here, there) = (ours.offset()?, theirs.offset()?);
        let Some(base) = base else { return here.is_close(there).then_some(here) };
        let before = base.offset()?;
        // Without a DELETE trigger, deleting a counted row changes the offset too. The offsets then
        // add up only if the rows do.
        let [b, o, t, m] = [base, ours, theirs, &self.merged].map(|count| Number::or_zero(&count.recomputed));
        let is_constant = here.is_close(before) && there.is_close(before);
        (is_reversible || is_constant || (o? + t?).is_close(m? + b?)).then(|| match winner {
            Some(Policy::Theirs) if !there.is_close(before) => there,
            Some(_) if !here.is_close(before) => here,
            _ => here + there - before,
        })
    }
}
