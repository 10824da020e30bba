//! The aggregates that a view's columns are made of, taken out of these.

use serde_json::{Value as Json, json};

use super::column::Column;
use super::functions::Functions;
use super::sums::{Part, Sums, What, sum_of};
use super::tree::{arguments, bare, column, text};

/// What was found so far in a view's columns, and its HAVING.
pub struct Calls<'f> {
    functions: &'f Functions,
    keys: Vec<Json>,
    /// The calls without their places, with what they count or sum.
    found: Vec<(Json, Part)>,
    /// Their arguments, which joined rows have behind the keys.
    pub arguments: Vec<Json>,
}

impl<'f> Calls<'f> {
    /// `keys`: the bare trees of what the view is grouped by.
    pub fn new(functions: &'f Functions, keys: Vec<Json>) -> Calls<'f> {
        Calls { functions, keys, found: Vec::new(), arguments: Vec::new() }
    }

    /// The tree with columns in the place of keys (`k0`) and of aggregates (`a0`), or why it can't be made of counts and sums.
    pub fn take(&mut self, tree: &Json) -> Result<Json, String> {
        let class = text(tree, "class");
        if !class.is_empty() {
            let plain = bare(tree);
            // In a struct its alias is the name of a field.
            let named = |name: String| {
                let mut named = column(&[&name]);
                named["alias"] = Json::from(text(tree, "alias"));
                named
            };
            if let Some(at) = self.keys.iter().position(|key| *key == plain) {
                return Ok(named(format!("k{at}")));
            }
            if class == "FUNCTION" && self.functions.is_aggregate(text(tree, "function_name")) {
                return Ok(named(format!("a{}", self.call(tree, plain)?)));
            }
            let is_unnamed = |field: &&Json| text(field, "class") == "COLUMN_REF" && text(field, "alias").is_empty();
            let has_fields =
                ["struct_", "union_value"].iter().any(|name| text(tree, "function_name").starts_with(name));
            if has_fields && arguments(tree).iter().any(is_unnamed) {
                return Err("a field of a struct has the name of a column".to_string());
            }
            if matches!(class, "COLUMN_REF" | "LAMBDA") {
                return Err("a column is made of more than its keys and aggregates".to_string());
            }
        }
        match tree {
            Json::Array(items) => {
                items.iter().map(|item| self.take(item)).collect::<Result<Vec<_>, _>>().map(Json::from)
            }
            Json::Object(fields) => {
                let fields = fields.iter().map(|(name, field)| Ok((name.clone(), self.take(field)?)));
                fields.collect::<Result<serde_json::Map<_, _>, String>>().map(Json::from)
            }
            other => Ok(other.clone()),
        }
    }

    /// The place of an aggregate among those found.
    fn call(&mut self, tree: &Json, plain: Json) -> Result<usize, String> {
        if let Some(at) = self.found.iter().position(|(call, _)| *call == plain) {
            return Ok(at);
        }
        let name = text(tree, "function_name").to_lowercase();
        let values = arguments(tree);
        if tree["distinct"] == json!(true) && !matches!(name.as_str(), "min" | "max") {
            return Err(format!("{name}(DISTINCT ...) can't be added up"));
        }
        if tree["export_state"] == json!(true) {
            return Err(format!("the state of {name} can't be added up"));
        }
        let what = match (name.as_str(), values.len()) {
            ("count" | "count_star", 0) => What::Rows,
            ("count", 1) => What::Count,
            ("sum", 1) => What::Sum,
            ("avg" | "mean", 1) => What::Average,
            ("min", 1) => What::Least,
            ("max", 1) => What::Greatest,
            _ => return Err(format!("{name} can't be added up")),
        };
        let mut place = |argument: &Json| {
            let known = self.arguments.iter().position(|known| bare(known) == bare(argument));
            let at = known.unwrap_or_else(|| {
                self.arguments.push(argument.clone());
                self.arguments.len() - 1
            });
            self.keys.len() + at
        };
        let value = values.first().map(|value| place(value));
        let filter = tree.get("filter").filter(|filter| !filter.is_null()).map(&mut place);
        self.found.push((plain, Part { what, value, filter, kind: String::new() }));
        Ok(self.found.len() - 1)
    }

    /// The sums, if the values have types that can be summed exactly. `kinds` are the joined rows' columns; `shown` and `having`
    /// are texts of what `take` has returned.
    pub fn sums(self, kinds: &[Column], shown: Vec<String>, having: Option<String>) -> Result<Sums, String> {
        let keys = kinds.iter().take(self.keys.len()).map(|column| column.kind.clone()).collect();
        let mut parts = Vec::new();
        for (_, mut part) in self.found {
            part.kind = part.value.and_then(|at| kinds.get(at)).map_or(String::new(), |column| column.kind.clone());
            match part.what {
                What::Sum | What::Average if ["FLOAT", "DOUBLE"].contains(&part.kind.as_str()) => {
                    return Err(format!("sums of {} depend on the order in which they are made", part.kind));
                }
                What::Sum | What::Average if sum_of(&part.kind).is_none() => {
                    return Err(format!("values of {} are not kept as a sum", part.kind));
                }
                _ => (),
            }
            parts.push(part);
        }
        Ok(Sums { keys, places: Vec::new(), parts, shown, having, is_split: false })
    }
}
