//! A minimal Helm template renderer that supports only the syntax in the chart's ConfigMap.

use serde_json::{Value, json};

/// The parts of a Helm template, split at each `{{`. Each part holds the expression between `{{`
/// and `}}`, and the literal text that follows it.
type Segments<'a> = &'a [(&'a str, &'a str)];

/// Renders `template` with the given chart values.
pub(crate) fn render(template: &str, values: &Value) -> String {
    let (text, rest) = template.split_once("{{").unwrap();
    let segments: Vec<_> =
        rest.split("{{").map(|segment| segment.split_once("}}").unwrap()).collect();
    let mut out = text.to_owned();
    let rest = render_block(&segments, &json!({ "Values": values }), &mut out);
    assert!(rest.is_empty(), "template has an unmatched `end`: {rest:?}");
    out
}

/// Renders the Helm template `segments` into `out`, and stops at the `{{ end }}` that closes the
/// current `if`, `with` or `range` block. Returns the remaining segments, starting with that
/// `{{ end }}`.
fn render_block<'a>(mut segments: Segments<'a>, dot: &Value, out: &mut String) -> Segments<'a> {
    while let [(action, text), rest @ ..] = segments {
        if action.starts_with('-') {
            out.truncate(out.trim_end().len());
        }
        let action = action.trim_start_matches('-').trim();
        let (keyword, operand) = action.split_once(' ').unwrap_or((action, ""));
        let dots = match keyword {
            "end" => return segments,
            "if" => vec![dot.clone(); usize::from(is_truthy(&evaluate(operand, dot)))],
            "with" => Some(evaluate(operand, dot)).into_iter().filter(is_truthy).collect(),
            "range" => range_items(operand, dot),
            _ => {
                out.extend([render_expression(action, dot).as_str(), text]);
                segments = rest;
                continue;
            }
        };
        for dot in &dots {
            out.push_str(text);
            render_block(rest, dot, out);
        }
        let [(_, text), rest @ ..] = render_block(rest, &Value::Null, &mut String::new()) else {
            panic!("template block has no `end`: {action}")
        };
        out.push_str(text);
        segments = rest;
    }
    segments
}

/// Returns the items that a `range` action iterates over. For a map, each item is an object with
/// `$key` and `$value`.
fn range_items(operand: &str, dot: &Value) -> Vec<Value> {
    let path = operand.strip_prefix("$key, $value := ").unwrap_or(operand);
    match evaluate(path, dot) {
        Value::Object(map) => {
            map.into_iter().map(|(key, value)| json!({ "$key": key, "$value": value })).collect()
        }
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

fn render_expression(expression: &str, dot: &Value) -> String {
    let text = |value| match value {
        Value::String(text) => text,
        other => other.to_string(),
    };
    if let Some(path) = expression.strip_suffix(" | quote") {
        return Value::from(text(evaluate(path, dot))).to_string();
    }
    match expression.split_once(' ') {
        None => text(evaluate(expression, dot)),
        Some(("int" | "toJson", path)) => evaluate(path, dot).to_string(),
        Some(_) => panic!("unsupported template expression: {expression}"),
    }
}

fn evaluate(path: &str, dot: &Value) -> Value {
    if let Some(path) = path.strip_prefix("not ") {
        return Value::Bool(!is_truthy(&evaluate(path, dot)));
    }
    // Only the last operand may contain spaces.
    if let Some((first, last)) = path.strip_prefix("or ").and_then(|rest| rest.split_once(' ')) {
        return Value::Bool([first, last].iter().any(|path| is_truthy(&evaluate(path, dot))));
    }
    if let Some((inner, field)) = path.strip_prefix('(').and_then(|rest| rest.rsplit_once(')')) {
        return evaluate(&format!("{inner}{field}"), dot);
    }
    if let Some(path) = path.strip_prefix("kindIs \"bool\" ") {
        return Value::Bool(evaluate(path, dot).is_boolean());
    }
    if let Some(path) = path.strip_prefix("kindIs \"slice\" ") {
        return Value::Bool(evaluate(path, dot).is_array());
    }
    if path == "." {
        return dot.clone();
    }
    let found = dot.pointer(&format!("/{}", path.trim_start_matches('.').replace('.', "/")));
    // Fail if the template uses a value that does not exist. Also fail if it uses `.Values` inside
    // `with` or `range`, where Helm does not provide it.
    assert!(
        found.is_some() || dot.is_null() || !path.starts_with(".Values"),
        "template value {path} is not defined in this scope"
    );
    found.cloned().unwrap_or_default()
}

fn is_truthy(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}
