//! Parses the results of queries and of SQL functions into structs.
//!
//! Each struct stands beside the code that reads it, and has only the fields that this code needs.
//! Other members are ignored. The rows of the status tables are in `maniac_status`.

use std::ops::Deref;

use maniac_base::Kind;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::args::JsonObject;
use crate::failure::{Failure, Result};

/// Fails if the result does not have the shape of `T`, which is a fault of the program.
pub(crate) fn parse<T: DeserializeOwned>(result: Value) -> Result<T> {
    serde_json::from_value(result).map_err(|error| Failure::new(Kind::Internal, error))
}

/// A parsed result that `--json` prints as it has arrived: with all its members, in their order.
pub(crate) struct Verbatim<T> {
    fields: T,
    pub json: Value,
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fields
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> std::result::Result<Self, D::Error> {
        let json = Value::deserialize(input)?;
        let fields = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Verbatim { fields, json })
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

/// The members of a JSON object whose names are data, such as those of tables, in their order.
pub(crate) struct Members<T>(pub Vec<(String, T)>);

impl<T> Default for Members<T> {
    fn default() -> Self {
        Members(Vec::new())
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Members<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> std::result::Result<Self, D::Error> {
        let mut members = Vec::new();
        for (name, value) in JsonObject::deserialize(input)? {
            members.push((name, T::deserialize(value).map_err(D::Error::custom)?));
        }
        Ok(Members(members))
    }
}

/// Deserializes a column whose text is JSON.
pub(crate) fn json_text<'de, D, T>(input: D) -> std::result::Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    serde_json::from_str(&String::deserialize(input)?).map_err(D::Error::custom)
}
