//! Numbers of expressions and properties, compared by value whatever their width.

use std::cmp::Ordering;

/// Digits that surely fit 64 bits.
const SAFE_DIGITS: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SqlNumber {
    Whole(i64),
    /// Not NaN.
    Decimal(f64),
}

impl SqlNumber {
    /// The number that a property's text is: with a sign, a fraction and an exponent if it likes,
    /// spaces around it, and Java's suffix of a float.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let digits = text.strip_prefix(b"-").unwrap_or(text);
        if digits.len() <= SAFE_DIGITS {
            let mut value = 0;
            let whole = digits.iter().all(|byte| {
                value = value * 10 + i64::from(byte.wrapping_sub(b'0'));
                byte.is_ascii_digit()
            });
            if whole && !digits.is_empty() {
                let negative = digits.len() < text.len();
                return Some(Self::Whole(if negative { -value } else { value }));
            }
        }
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
            (Self::Whole(one), Self::Whole(other)) => one.cmp(&other),
            (Self::Whole(one), Self::Decimal(other)) => whole_to_decimal(one, other),
            (Self::Decimal(one), Self::Whole(other)) => whole_to_decimal(other, one).reverse(),
            (Self::Decimal(one), Self::Decimal(other)) => {
                one.partial_cmp(&other).unwrap_or(Ordering::Equal)
            }
        }
    }
}

/// Exact, where a conversion to a double would round the whole number.
fn whole_to_decimal(whole: i64, decimal: f64) -> Ordering {
    // 2⁶³: the first double beyond 64 bits.
    const BEYOND: f64 = 9_223_372_036_854_775_808.0;
    if decimal >= BEYOND {
        return Ordering::Less;
    } else if decimal < -BEYOND {
        return Ordering::Greater;
    }
    let fraction = 0.0_f64
        .partial_cmp(&decimal.fract())
        .unwrap_or(Ordering::Equal);
    whole.cmp(&(decimal.trunc() as i64)).then(fraction)
}
