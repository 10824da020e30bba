//! `maniac_metrics`: a row per sample.

use maniac_history::relations::{Field, Relation, Rows, Type};
use maniac_monitor::{Observation, samples};
use serde_json::Value;

/// The declaration of `maniac_metrics`. `labels` is a JSON object.
pub const METRICS: Relation = Relation {
    name: "maniac_metrics",
    description: "Lists the current values of the metrics, as Prometheus would scrape them.",
    columns: &[
        ("name", Type::Text),
        ("labels", Type::Text),
        ("value", Type::Real),
        ("type", Type::Text),
        ("description", Type::Text),
    ],
};

/// Returns the rows of `maniac_metrics`.
pub fn metrics(observation: &Observation) -> Rows {
    Box::new(samples(observation).into_iter().map(|sample| {
        let labels = Value::from_iter(sample.labels.iter().cloned());
        let metric_type = if sample.is_counter() {
            "counter"
        } else {
            "gauge"
        };
        Ok(vec![
            Field::text(sample.name),
            Field::Text(labels.to_string()),
            Field::Real(sample.value),
            Field::text(metric_type),
            Field::text(sample.description),
        ])
    }))
}
