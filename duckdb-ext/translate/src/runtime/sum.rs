//! Adds reals in SQLite's order, or rounds their exact sum if every order gives the same double.
//!
//! docs/design/routing.md#sums-of-reals derives the bounds.

use super::Checked;

/// The name of [`fixed_point`].
pub const FIXED_POINT: &str = "_maniac_fixed_point";
/// The name of [`ExactSum::plain`], whose arguments are the fields in their order.
pub const PLAIN: &str = "_maniac_plain_sum";
/// The name of [`ExactSum::compensated`], with the same arguments.
pub const COMPENSATED: &str = "_maniac_compensated_sum";
/// The name of [`ranked`].
pub const RANKED: &str = "_maniac_ranked_term";
/// The name of [`in_order`].
pub const IN_ORDER: &str = "_maniac_sum_in_order";

const FRACTION_BITS: i32 = 73;
const UNITS: f64 = (1u128 << FRACTION_BITS) as f64;
/// The bits of a double's mantissa that are stored. The leading 1 is implied.
const STORED_BITS: i32 = 52;
/// The bias of a double's exponent, if its mantissa is read as an integer.
const EXPONENT_BIAS: i32 = 1023 + STORED_BITS;
/// A double represents every integer up to this one. Its inverse is the unit roundoff.
const PRECISION: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
/// Covers the rounding of the bounds themselves.
const MARGIN: f64 = 1.01;
const TOO_LARGE: &str = "a number is too large to compute with as SQLite does";

/// Converts a term to units of 2^-73. The result is odd if it has lost a fraction of a unit.
///
/// # Errors
/// Fails unless the term's magnitude is below 2^53.
#[inline]
pub fn fixed_point(term: f64) -> Checked<i128> {
    // The term's magnitude is `mantissa * 2^exponent`.
    let bits = term.abs().to_bits();
    let implied_bit = 1 << STORED_BITS;
    let mantissa = (bits & (implied_bit - 1)) | implied_bit;
    let exponent = (bits >> STORED_BITS) as i32 - EXPONENT_BIAS;
    // The mantissa has 53 bits, so a positive exponent means a magnitude of at least 2^53.
    if exponent > 0 {
        return Err(TOO_LARGE);
    }

    let shift = exponent + FRACTION_BITS;
    let units = if shift >= 0 {
        i128::from(mantissa) << shift
    } else if shift >= -STORED_BITS {
        // Shifting left by this amount keeps just the bits that the right shift drops.
        let has_lost_bits = mantissa << (64 + shift) != 0;
        i128::from((mantissa >> -shift) | u64::from(has_lost_bits))
    } else {
        // The whole term is less than one unit.
        i128::from(bits != 0)
    };
    Ok(if term < 0.0 { -units } else { units })
}

/// Packs a term into a number that sorts by its rowid.
#[inline]
pub fn ranked(rowid: i64, term: f64) -> i128 {
    (i128::from(rowid) << 64) | i128::from(term.to_bits())
}

/// Adds the results of [`ranked`] one by one, by ascending rowid.
///
/// # Errors
/// Fails if their magnitudes reach 2^53, where SQLite's sum of integers would be more exact.
pub fn in_order(terms: &mut [i128]) -> Checked<f64> {
    // The stable sort is the faster one for the long sorted runs that a scan produces.
    terms.sort();
    let mut sum = 0.0;
    let mut magnitude = 0.0;
    for ranked in terms {
        // The low 64 bits are those of the term.
        let term = f64::from_bits(*ranked as u64);
        sum += term;
        magnitude += term.abs();
    }
    if magnitude < PRECISION {
        Ok(sum)
    } else {
        Err(TOO_LARGE)
    }
}

/// The aggregates of a sum's terms.
///
/// A *unit* is 2^-73, the step of the fixed-point numbers in which the exact sum is computed. The
/// lowest bit of a term marks that it has lost a fraction of a unit, so an even `bits` means that
/// the sum is exact.
pub struct ExactSum {
    /// The sum of the terms in fixed point.
    pub units: i128,
    /// Their bitwise OR, whose lowest bit divides them all.
    pub bits: i128,
    /// An upper bound of the sum of their magnitudes.
    pub magnitude: f64,
    /// An upper bound of the number of SQLite's additions.
    pub steps: f64,
}

impl ExactSum {
    /// Returns the result of adding doubles one by one.
    ///
    /// # Errors
    /// Fails if that may depend on their order.
    pub fn plain(&self) -> Checked<f64> {
        // Either no addition rounds, or two exact terms round only once, in any order.
        let is_certain =
            self.is_exact_up_to(self.magnitude) || (self.steps <= 2.0 && self.bits & 1 == 0);
        self.rounded_if(
            is_certain,
            "a sum of reals may depend on the order of the rows, as most do before SQLite 3.43",
        )
    }

    /// Returns the result of Kahan-Babuska-Neumaier summation.
    ///
    /// # Errors
    /// Fails if that may depend on the order of the terms.
    pub fn compensated(&self) -> Checked<f64> {
        // This bounds the second double, in which SQLite collects the rounding errors.
        let compensation = MARGIN * self.steps * self.magnitude / PRECISION;
        // If that double rounds too, SQLite's sum is within `error` units of the exact one. The
        // result is certain if both ends of that range round to the same double.
        let rounds_alike = || {
            let error = ((self.steps + 1.0) / 2.0 * compensation / PRECISION * UNITS + self.steps)
                .ceil() as i128;
            self.units.saturating_sub(error) as f64 == self.units.saturating_add(error) as f64
        };
        let is_certain = self.is_exact_up_to(compensation) || rounds_alike();
        self.rounded_if(
            is_certain,
            "a sum of reals may depend on the order of the rows",
        )
    }

    /// Returns true if a double represents each multiple of the terms' lowest bit below `bound`.
    fn is_exact_up_to(&self, bound: f64) -> bool {
        self.bits & 1 == 0
            && bound * UNITS < PRECISION * 2f64.powi(self.bits.trailing_zeros() as i32)
    }

    /// Returns the exact sum as the nearest double, or fails with `reason` unless `is_certain`.
    fn rounded_if(&self, is_certain: bool, reason: &'static str) -> Checked<f64> {
        if self.magnitude >= PRECISION {
            return Err(TOO_LARGE);
        }
        if !is_certain {
            return Err(reason);
        }
        Ok(self.units as f64 / UNITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns SQLite's plain and compensated sums.
    fn in_sqlite(terms: &[f64]) -> [f64; 2] {
        let mut sum = 0f64;
        let mut error = 0.0;
        for term in terms {
            let next = sum + term;
            error += if sum.abs() > term.abs() {
                sum - next + term
            } else {
                term - next + sum
            };
            sum = next;
        }
        [sum, sum + error]
    }

    #[test]
    fn a_certain_sum_is_sqlites_in_every_order() {
        let values = [0.1, -0.1, 0.5, 1e15, -1e15, 3e-9, -1e-20, 2f64.powi(-72)];
        let mut accepted = [0; 2];

        // Each three bits of `choice` select one of the five terms.
        for choice in 0..1 << 15 {
            let terms = [0, 3, 6, 9, 12].map(|shift| values[choice >> shift & 7]);
            let units = terms.map(|term| fixed_point(term).unwrap());
            let bits = units.iter().fold(0, |all, one| all | one);
            let magnitude = terms.map(f64::abs).iter().sum();
            let sum = ExactSum {
                units: units.iter().sum(),
                bits,
                magnitude,
                steps: 5.0,
            };

            for (kind, result) in [sum.plain(), sum.compensated()].into_iter().enumerate() {
                assert!(
                    result.is_err() || result == Ok(in_sqlite(&terms)[kind]),
                    "{terms:?}"
                );
                accepted[kind] += usize::from(result.is_ok());
            }
        }

        let [plain, compensated] = accepted;
        assert!(plain > 20, "{accepted:?}");
        assert!(compensated > 20_000, "{accepted:?}");
    }
}
