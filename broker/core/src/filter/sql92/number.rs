//! Numbers in expressions and properties, compared by value regardless of their type.

use std::cmp::Ordering;

/// The number of decimal digits that always fit in an `i64`.
const SAFE_DIGITS: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SqlNumber {
    Whole(i64),
    /// A floating-point number, never NaN.
    Decimal(f64),
}

impl SqlNumber {
    /// Parses a property value as a number. It may have a sign, a fraction, an exponent,
    /// surrounding whitespace and a Java float suffix.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        // Fast path for a short integer.
        let digits = text.strip_prefix(b"-").unwrap_or(text);
        if digits.len() <= SAFE_DIGITS {
            let mut value = 0;
            let is_all_digits = digits.iter().all(|byte| {
                value = value * 10 + i64::from(byte.wrapping_sub(b'0'));
                byte.is_ascii_digit()
            });
            if is_all_digits && !digits.is_empty() {
                let is_negative = digits.len() < text.len();
                return Some(Self::Whole(if is_negative { -value } else { value }));
            }
        }

        // General path: an integer with a plus sign, whitespace or many digits, or else a decimal.
        let text = std::str::from_utf8(text).ok()?.trim();
        if let Ok(whole) = text.parse() {
            return Some(Self::Whole(whole));
        }

        let text = text.strip_suffix(['f', 'F', 'd', 'D']).unwrap_or(text);
        let number: f64 = text.parse().ok()?;
        (!number.is_nan()).then_some(Self::Decimal(number))
    }

    pub(super) fn negated(self) -> Self {
        match self {
            Self::Whole(i64::MIN) => Self::Decimal(-(i64::MIN as f64)),
            Self::Whole(value) => Self::Whole(-value),
            Self::Decimal(value) => Self::Decimal(-value),
        }
    }

    pub(super) fn compare(self, other: Self) -> Ordering {
        match (self, other) {
            (Self::Whole(left), Self::Whole(right)) => left.cmp(&right),
            (Self::Whole(left), Self::Decimal(right)) => compare_whole_with_decimal(left, right),
            (Self::Decimal(left), Self::Whole(right)) => {
                compare_whole_with_decimal(right, left).reverse()
            }
            (Self::Decimal(left), Self::Decimal(right)) => {
                left.partial_cmp(&right).unwrap_or(Ordering::Equal)
            }
        }
    }
}

/// Compares an integer with a double exactly. Converting the integer to a double could round it.
fn compare_whole_with_decimal(whole: i64, decimal: f64) -> Ordering {
    // 2⁶³: the smallest double that exceeds `i64::MAX`.
    const BEYOND: f64 = 9_223_372_036_854_775_808.0;
    if decimal >= BEYOND {
        return Ordering::Less;
    } else if decimal < -BEYOND {
        return Ordering::Greater;
    }

    // If the integer parts are equal, the sign of the fraction decides.
    let fraction_order = 0.0_f64
        .partial_cmp(&decimal.fract())
        .unwrap_or(Ordering::Equal);
    whole.cmp(&(decimal.trunc() as i64)).then(fraction_order)
}
