//! Whole numbers in JSON, which knows one kind of numbers: 7.0 is one, and some languages write it so.

use serde_json::Value;

/// The whole number that this one is; `None` for one with a fraction, and where a neighbour would be written the same.
pub fn exact_integer(number: f64) -> Option<i64> {
    /// Up to here each whole number is one of floating point, and none stands for its neighbour.
    const MAX_EXACT: f64 = 9_007_199_254_740_992.0;
    (number.fract() == 0.0 && number.abs() < MAX_EXACT).then_some(number as i64)
}

/// Writes all whole numbers in `value` without a point.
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
