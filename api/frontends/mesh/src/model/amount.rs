//! Exact fixed-point amounts of money.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Number of decimal places. Bitcoin needs 8, more than other currencies.
const DECIMALS: usize = 8;

/// An amount of money in hundred-millionths of its currency's unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Amount(pub(crate) u64);

/// The string is not a valid amount of money.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be an amount like \"5\" or \"4.99\"")]
pub(crate) struct ParseAmountError;

impl Amount {
    /// Multiplies the amount by `count`. Returns `None` on overflow.
    pub(crate) fn checked_mul(self, count: u32) -> Option<Self> {
        self.0.checked_mul(count.into()).map(Self)
    }

    /// Returns `true` if rounding this amount to some number of decimal places gives `rounded`.
    pub(crate) fn rounds_to(self, rounded: Self) -> bool {
        let mut steps = std::iter::successors(Some(1), |step| Some(step * 10)).take(DECIMALS + 1);
        steps.any(|step: u64| self.0.saturating_add(step / 2) / step * step == rounded.0)
    }
}

impl FromStr for Amount {
    type Err = ParseAmountError;

    fn from_str(text: &str) -> Result<Self, ParseAmountError> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let are_digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        // Trailing zeros do not count toward the limit on decimal places.
        let fraction = match fraction.trim_end_matches('0') {
            "" if are_digits(fraction) => "0",
            fraction => fraction,
        };
        if !are_digits(whole) || !are_digits(fraction) || fraction.len() > DECIMALS {
            return Err(ParseAmountError);
        }
        let digits = format!("{whole}{fraction:0<DECIMALS$}");
        digits.parse().map(Self).map_err(|_| ParseAmountError)
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = 10_u64.pow(8);
        let fraction = format!("{:0DECIMALS$}", self.0 % unit);
        // Show at least 2 decimal places, as is usual for prices.
        let decimals = fraction.trim_end_matches('0').len().max(2);
        write!(f, "{}.{}", self.0 / unit, &fraction[..decimals])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amount_parses_and_formats_exactly() {
        for (text, amount, formatted) in [
            ("5", 500_000_000, "5.00"),
            ("4.99", 499_000_000, "4.99"),
            ("4.990000000000", 499_000_000, "4.99"),
            ("0.00000001", 1, "0.00000001"),
            ("12.0", 1_200_000_000, "12.00"),
        ] {
            let parsed: Amount = text.parse().unwrap();
            assert_eq!((parsed.0, parsed.to_string().as_str()), (amount, formatted));
        }
        for text in ["", ".", "5.", ".5", "-1", "1e3", "5,0", "0.000000001", "99999999999999999999"]
        {
            assert_eq!(text.parse::<Amount>(), Err(ParseAmountError), "{text}");
        }
    }
}
