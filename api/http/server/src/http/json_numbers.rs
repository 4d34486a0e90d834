//! Accepts JSON numbers such as `7.0` as integers.
//!
//! JSON has only one number type, and some languages write integers with a decimal point.

use serde_json::Value;

/// Converts a float to an integer. Returns `None` if it has a fraction or is too large to be exact.
pub fn exact_integer(number: f64) -> Option<i64> {
    /// 2^53. Below this value, every integer has its own exact `f64` representation.
    const MAX_EXACT: f64 = 9_007_199_254_740_992.0;
    (number.fract() == 0.0 && number.abs() < MAX_EXACT).then_some(number as i64)
}

/// Recursively replaces floats in `value` that have no fraction with integers.
pub(crate) fn normalize_integers(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => {
            if let Some(integer) = number.as_f64().and_then(exact_integer) {
                *value = integer.into();
            }
        }
        Value::Array(values) => values.iter_mut().for_each(normalize_integers),
        Value::Object(fields) => fields.values_mut().for_each(normalize_integers),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn integral_floats_are_normalized_to_integers() {
        let mut value = json!({ "a": [7.0, -1.0, 7.5, 1e300], "b": 3 });
        normalize_integers(&mut value);
        assert_eq!(value, json!({ "a": [7, -1, 7.5, 1e300], "b": 3 }));
    }
}
