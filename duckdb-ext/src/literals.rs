//! Text as SQL has it.

/// A string literal.
pub fn quote_text(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// String literals in a row, as an IN takes them.
pub fn quote_texts(texts: &[String]) -> String {
    texts.iter().map(|text| quote_text(text)).collect::<Vec<_>>().join(", ")
}
