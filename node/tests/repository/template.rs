//! As much of Helm's templates as the chart's configuration uses.

use serde_json::{Value, json};

/// What stands between two signs `{{`: an action, and the text behind it.
type Pieces<'a> = &'a [(&'a str, &'a str)];

/// The template with these values.
pub(crate) fn render(template: &str, values: &Value) -> String {
    let (text, rest) = template.split_once("{{").unwrap();
    let pieces: Vec<_> = rest.split("{{").map(|piece| piece.split_once("}}").unwrap()).collect();
    let mut out = text.to_owned();
    let rest = block(&pieces, &json!({ "Values": values }), &mut out);
    assert!(rest.is_empty(), "an end too many: {rest:?}");
    out
}

/// Renders up to the block's end, and answers the pieces from there.
fn block<'a>(mut pieces: Pieces<'a>, dot: &Value, out: &mut String) -> Pieces<'a> {
    while let [(action, text), rest @ ..] = pieces {
        if action.starts_with('-') {
            out.truncate(out.trim_end().len());
        }
        let action = action.trim_start_matches('-').trim();
        let (word, operand) = action.split_once(' ').unwrap_or((action, ""));
        let dots = match word {
            "end" => return pieces,
            "if" => vec![dot.clone(); usize::from(is_true(&value(operand, dot)))],
            "with" => Some(value(operand, dot)).into_iter().filter(is_true).collect(),
            "range" => items(operand, dot),
            _ => {
                out.extend([written(action, dot).as_str(), text]);
                pieces = rest;
                continue;
            }
        };
        for dot in &dots {
            out.push_str(text);
            block(rest, dot, out);
        }
        let [(_, text), rest @ ..] = block(rest, &Value::Null, &mut String::new()) else {
            panic!("no end: {action}")
        };
        out.push_str(text);
        pieces = rest;
    }
    pieces
}

/// What `range` goes through. Of a map these are tables with the two variables.
fn items(operand: &str, dot: &Value) -> Vec<Value> {
    let path = operand.strip_prefix("$key, $value := ").unwrap_or(operand);
    match value(path, dot) {
        Value::Object(map) => {
            map.into_iter().map(|(key, value)| json!({ "$key": key, "$value": value })).collect()
        }
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

fn written(expression: &str, dot: &Value) -> String {
    let text = |value| match value {
        Value::String(text) => text,
        other => other.to_string(),
    };
    if let Some(path) = expression.strip_suffix(" | quote") {
        return Value::from(text(value(path, dot))).to_string();
    }
    match expression.split_once(' ') {
        None => text(value(expression, dot)),
        Some(("int" | "toJson", path)) => value(path, dot).to_string(),
        Some(_) => panic!("the test does not know this: {expression}"),
    }
}

fn value(path: &str, dot: &Value) -> Value {
    if let Some(path) = path.strip_prefix("not ") {
        return Value::Bool(!is_true(&value(path, dot)));
    }
    if let Some(path) = path.strip_prefix("kindIs \"bool\" ") {
        return Value::Bool(value(path, dot).is_boolean());
    }
    if let Some(path) = path.strip_prefix("kindIs \"slice\" ") {
        return Value::Bool(value(path, dot).is_array());
    }
    if path == "." {
        return dot.clone();
    }
    let found = dot.pointer(&format!("/{}", path.trim_start_matches('.').replace('.', "/")));
    // Helm finds no values within `with` and `range`, nor such as there are none of.
    assert!(found.is_some() || dot.is_null() || !path.starts_with(".Values"), "no {path}");
    found.cloned().unwrap_or_default()
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_true) => *is_true,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}
