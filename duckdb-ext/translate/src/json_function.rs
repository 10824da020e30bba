//! Translates the JSON functions.
//!
//! Their result is a [tagged text](crate::runtime::json). A translating function returns `None` if
//! it has no exact translation.

use maniac_model::sql::{literal, sql};

use crate::runtime::json::{EXTRACT, KEY, TYPE, is_plain_path};
use crate::value::{Class, Value};

/// Translates `json_extract`, `json_type` or `->>` with a constant path.
pub(crate) fn call(name: &str, arguments: &[Value]) -> Option<Value> {
    let [document, path] = arguments else {
        return None;
    };
    if document.class != Class::Text {
        return None;
    }
    let is_word = |key: &str| {
        key.starts_with(|first: char| first.is_ascii_alphabetic())
            && key
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let path = match path.constant_text()? {
        // The operator also accepts a bare key in place of a path.
        key if name == "->>" && is_word(key) => literal(&format!("$.{key}")),
        path if is_plain_path(path) => literal(path),
        _ => return None,
    };
    let sql = match name {
        "json_type" => sql!("{TYPE}({}, {path})", document.sql),
        // `KEY` fails on a value whose tagged text would not compare as the value does in SQLite.
        _ => sql!("{KEY}({EXTRACT}({}, {path}))", document.sql),
    };
    Some(Value::new(Class::Json, sql))
}
