//! Chooses an engine by the cost formulas, by observed times, and by the learned models.
//!
//! The formulas convert a query's estimated [`Work`] into milliseconds, for the mirror's [`Tier`].
//! Times are observed for each [`StatementText::shape`](crate::StatementText::shape).

use std::num::NonZero;

use lru::LruCache;

use crate::model::Model;
use crate::protocol::Tier;
use crate::work::{Engine, Work};

const MAX_SHAPES: NonZero<usize> = NonZero::new(1024).unwrap();
/// The weight of the newest time in a moving average.
const SMOOTHING: f64 = 0.5;
/// The slower engine is tried occasionally if its cost is within this factor of the other's.
const EXPLORATION_FACTOR: f64 = 2.0;

/// The stage of the router that has made a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// A rule or a hint.
    Rule,
    /// The cost formulas, or the observed times of the same query.
    Cost,
    /// A learned model.
    Model,
}

impl Stage {
    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Rule => "rule",
            Stage::Cost => "cost",
            Stage::Model => "model",
        }
    }
}

/// A routing decision.
#[derive(Clone, Debug, PartialEq)]
pub struct Choice {
    /// The engine that should run the statement.
    pub engine: Engine,
    /// The stage that has decided.
    pub stage: Stage,
    /// The reason, as a clause.
    pub reason: String,
    /// The estimated milliseconds in the store and in the mirror, if the statement is a query.
    pub costs: Option<[f64; 2]>,
}

impl Choice {
    /// Returns the decision of a rule that keeps a statement in SQLite.
    pub fn store(reason: impl Into<String>, costs: Option<[f64; 2]>) -> Choice {
        Choice {
            engine: Engine::Store,
            stage: Stage::Rule,
            reason: reason.into(),
            costs,
        }
    }
}

/// The runs of one shape of query at one size.
#[derive(Clone, Copy, Default)]
struct RunStats {
    /// For each engine, the moving average of the observed time over the formula's.
    ratios: [Option<f64>; 2],
    runs: u64,
}

/// The observed times of one connection's queries, and the models that were learned from them.
pub struct Estimator {
    tier: Tier,
    run_stats: LruCache<(u64, i32), RunStats>,
    /// The corrections of the formulas, indexed by `Engine`.
    models: [Model; 2],
}

impl Estimator {
    /// Creates an estimator without observations, for a mirror in `tier`.
    pub fn new(tier: Tier) -> Estimator {
        Estimator {
            tier,
            run_stats: LruCache::new(MAX_SHAPES),
            models: Default::default(),
        }
    }

    /// Forgets the observations if the mirror is now in another tier.
    pub fn set_tier(&mut self, tier: Tier) {
        if tier != self.tier {
            *self = Estimator::new(tier);
        }
    }

    /// Compares the costs of a query. `shape` is that of [`crate::StatementText::shape`].
    pub fn choose(&self, shape: u64, work: &Work) -> Choice {
        // For each engine, `ratios` has the average of the observed time over the formula's, or
        // `None` if the query has not been timed there.
        let RunStats { ratios, runs } = self
            .run_stats
            .peek(&key(shape, work))
            .copied()
            .unwrap_or_default();

        // Correct each formula by the best evidence: this query's own times, then the learned
        // model, and then the engine's average error.
        let mut costs = self.formulas(work);
        let mut stage = Stage::Cost;
        for ((cost, observed), model) in costs.iter_mut().zip(ratios).zip(&self.models) {
            *cost *= if let Some(observed) = observed {
                observed
            } else if let Some(learned) = model.learned(work.features()) {
                stage = Stage::Model;
                learned
            } else {
                model.calibration()
            };
        }

        let (faster, slower) = if costs[Engine::Mirror as usize] < costs[Engine::Store as usize] {
            (Engine::Mirror, Engine::Store)
        } else {
            (Engine::Store, Engine::Mirror)
        };
        // The estimate may be wrong, so try the slower engine at ever longer intervals.
        let is_close = costs[slower as usize] < EXPLORATION_FACTOR * costs[faster as usize];
        let (engine, reason) = match ratios {
            _ if is_close && runs > 1 && runs.is_power_of_two() => {
                (slower, "is tried, because the costs are close")
            }
            [Some(_), Some(_)] => (faster, "has been faster"),
            _ => (faster, "has the lower estimated cost"),
        };
        Choice {
            engine,
            stage,
            reason: format!("the {} {reason}", engine.name()),
            costs: Some(costs),
        }
    }

    /// Records that a query has taken `elapsed_ms` milliseconds in an engine.
    pub fn observe(&mut self, shape: u64, work: &Work, engine: Engine, elapsed_ms: f64) {
        // The ratio must be positive, because its logarithm is taken.
        let ratio = elapsed_ms.max(1e-3) / self.formulas(work)[engine as usize];
        let stats = self
            .run_stats
            .get_or_insert_mut(key(shape, work), RunStats::default);
        stats.runs += 1;
        match &mut stats.ratios[engine as usize] {
            // A geometric mean is less sensitive to a single stall.
            Some(average) => *average *= (ratio / *average).powf(SMOOTHING),
            // The luck of one filter says nothing about other queries, so the model does not learn.
            unseen if work.is_speculative() => *unseen = Some(ratio),
            // The model learns only from a query's first run, so that it is scored on unseen
            // queries.
            unseen => {
                *unseen = Some(ratio);
                self.models[engine as usize].learn(work.features(), ratio);
            }
        }
    }

    /// Takes SQLite's time over the formula's from another connection, unless this one has its own.
    pub fn adopt(&mut self, shape: u64, work: &Work, ratio: f64) {
        let stats = self
            .run_stats
            .get_or_insert_mut(key(shape, work), RunStats::default);
        stats.ratios[Engine::Store as usize].get_or_insert(ratio);
    }

    /// Returns the uncorrected cost in milliseconds, indexed by `Engine`.
    fn formulas(&self, work: &Work) -> [f64; 2] {
        [work.store_ms(), work.mirror_ms(self.tier)]
    }
}

/// Returns the key of a `RunStats`. The runs of one shape are comparable only at similar sizes.
fn key(shape: u64, work: &Work) -> (u64, i32) {
    (shape, work.size_class())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(rows: f64) -> Work {
        Work {
            visited_rows: rows,
            column_values: rows,
            ..Work::default()
        }
    }

    #[test]
    fn a_lake_needs_a_larger_query_than_native_tables() {
        let engines = |tier| {
            [1e3, 2e5, 1e7].map(|rows| Estimator::new(tier).choose(1, &scan(rows)).engine.name())
        };
        assert_eq!(engines(Tier::Native), ["store", "mirror", "mirror"]);
        assert_eq!(engines(Tier::Lake), ["store", "store", "mirror"]);
    }

    #[test]
    fn an_observed_time_corrects_its_own_shape() {
        let mut estimator = Estimator::new(Tier::Native);
        estimator.observe(1, &scan(1e6), Engine::Mirror, 900.0);
        assert_eq!(
            [1, 2].map(|shape| estimator.choose(shape, &scan(1e6)).engine),
            [Engine::Store, Engine::Mirror]
        );
    }

    #[test]
    fn the_model_decides_for_an_unseen_shape() {
        let mut estimator = Estimator::new(Tier::Native);
        let with_calls = Work {
            calls: 1e6,
            ..scan(1e6)
        };
        for shape in 0..60 {
            let (work, elapsed_ms) = if shape % 3 == 0 {
                (with_calls, 900.0)
            } else {
                (scan(1e6), 2.0)
            };
            estimator.observe(shape, &work, Engine::Mirror, elapsed_ms);
        }
        let choices = [with_calls, scan(1e6)]
            .map(|work| estimator.choose(99, &work))
            .map(|choice| (choice.engine, choice.stage));
        assert_eq!(
            choices,
            [
                (Engine::Store, Stage::Model),
                (Engine::Mirror, Stage::Model)
            ]
        );
    }
}
