//! Learns from observed times how the cost formula of one engine errs.
//!
//! Both corrections predict the logarithm of the observed time over the formula's. Each is scored
//! on a query before it learns from that query, which is known as prequential evaluation.

use std::collections::VecDeque;

use smartcore::linalg::basic::matrix::DenseMatrix;
use smartcore::tree::decision_tree_regressor::{
    DecisionTreeRegressor, DecisionTreeRegressorParameters,
};

const MAX_SAMPLES: usize = 512;
/// The tree is trained again after this many new samples.
const TRAINING_INTERVAL: usize = 16;
const MAX_DEPTH: u16 = 4;
const MIN_SAMPLES_PER_LEAF: usize = 3;
/// The corrections are compared on the last `MAX_SCORES` unseen queries, once there are enough.
const MIN_SCORES: usize = 16;
const MAX_SCORES: usize = 64;
/// The tree is used only if its error is below this share of the calibrated formula's.
const MAX_RELATIVE_ERROR: f64 = 0.9;
/// The calibration begins with this many imaginary samples on which the formula is right.
const PRIOR_SAMPLES: usize = 4;

/// The corrections for one engine: a *calibration*, which is one factor for all queries, and a
/// regression tree over a query's *features*, which describe its size and its mix of operations.
#[derive(Default)]
pub(crate) struct Model {
    /// The features and the logarithmic error of recent queries.
    samples: VecDeque<(Vec<f64>, f64)>,
    untrained_samples: usize,
    /// The median of the samples' errors.
    calibration: f64,
    tree: Option<DecisionTreeRegressor<f64, f64, DenseMatrix<f64>, Vec<f64>>>,
    /// The errors on unseen queries, newest first.
    scores: VecDeque<Score>,
}

/// The absolute logarithmic errors of the two corrections.
#[derive(Default)]
struct Score {
    calibration: f64,
    tree: f64,
}

impl Model {
    /// Returns the factor by which the formula's costs are multiplied.
    pub(crate) fn calibration(&self) -> f64 {
        self.calibration.exp()
    }

    /// Returns the tree's factor for a query, if the tree has beaten the calibration.
    pub(crate) fn learned(&self, features: Vec<f64>) -> Option<f64> {
        let mean = self.mean_score()?;
        if mean.tree < MAX_RELATIVE_ERROR * mean.calibration {
            self.predict(features).map(f64::exp)
        } else {
            None
        }
    }

    /// Returns the mean errors, once there are enough scores to compare them.
    fn mean_score(&self) -> Option<Score> {
        if self.scores.len() < MIN_SCORES {
            return None;
        }
        let count = self.scores.len() as f64;
        let mut mean = Score::default();
        for score in &self.scores {
            mean.calibration += score.calibration / count;
            mean.tree += score.tree / count;
        }
        Some(mean)
    }

    /// Learns from a query that has not been seen, whose time was `ratio` times the formula's.
    pub(crate) fn learn(&mut self, features: Vec<f64>, ratio: f64) {
        let error = ratio.ln();
        if let Some(predicted) = self.predict(features.clone()) {
            self.scores.push_front(Score {
                calibration: (self.calibration - error).abs(),
                tree: (predicted - error).abs(),
            });
            self.scores.truncate(MAX_SCORES);
        }

        self.samples.push_front((features, error));
        self.samples.truncate(MAX_SAMPLES);
        // The calibration is the median error. The added zeroes keep a few samples from moving it.
        let mut errors: Vec<f64> = self
            .samples
            .iter()
            .map(|(_, error)| *error)
            .chain([0.0; PRIOR_SAMPLES])
            .collect();
        let middle = errors.len() / 2;
        let (_, median, _) = errors.select_nth_unstable_by(middle, f64::total_cmp);
        self.calibration = *median;

        self.untrained_samples = (self.untrained_samples + 1) % TRAINING_INTERVAL;
        if self.untrained_samples == 0 {
            self.train();
        }
    }

    /// Fits a new tree to all samples. If that fails, there is no tree.
    fn train(&mut self) {
        let (features, errors): (Vec<_>, Vec<_>) = self.samples.iter().cloned().unzip();
        let parameters = DecisionTreeRegressorParameters::default()
            .with_max_depth(MAX_DEPTH)
            .with_min_samples_leaf(MIN_SAMPLES_PER_LEAF);
        self.tree = DenseMatrix::from_2d_vec(&features)
            .and_then(|inputs| DecisionTreeRegressor::fit(&inputs, &errors, parameters))
            .ok();
    }

    /// Returns the tree's logarithmic error for a query, or `None` without a tree.
    fn predict(&self, features: Vec<f64>) -> Option<f64> {
        let tree = self.tree.as_ref()?;
        let inputs = DenseMatrix::from_2d_vec(&vec![features]).ok()?;
        tree.predict(&inputs).ok()?.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a reproducible number between 0 and 1.
    fn noise(seed: u32) -> f64 {
        (f64::from(seed).sin() * 1e4).rem_euclid(1.0)
    }

    #[test]
    fn the_tree_is_used_while_it_beats_the_costs_on_unseen_queries() {
        let mut model = Model::default();
        for seed in 0..100 {
            assert_eq!(
                model.learned(vec![0.9]).is_some(),
                seed as usize >= TRAINING_INTERVAL + MIN_SCORES
            );
            model.learn(vec![noise(seed)], if noise(seed) > 0.5 { 8.0 } else { 1.0 });
        }
        assert_eq!(
            [0.1, 0.9].map(|feature| model.learned(vec![feature]).map(f64::round)),
            [Some(1.0), Some(8.0)]
        );
        // A tree also fits noise in its samples, but does not predict it.
        for seed in 100..800 {
            model.learn(vec![noise(seed)], 2.0 + 2.0 * noise(seed + 5000));
        }
        assert_eq!(model.learned(vec![0.9]), None);
        assert_eq!(model.calibration().round(), 3.0);
    }
}
