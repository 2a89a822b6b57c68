//! Corrects the estimate of an item, which comes from its job's circuits, by measured time.
//!
//! A measured mean is kept beside the mean estimate of the same items. Their ratio is the correction.
//! So a few short texts also predict the cost of a long one, on whichever devices the cluster has.

use std::collections::BTreeMap;

use obelysk_net::engine::estimate::ItemEstimates;

use crate::types::{JobId, Work};

/// The estimates of each job's groups. A job of a model without layer groups has none.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobEstimates(pub(crate) BTreeMap<JobId, Vec<ItemEstimates>>);

impl JobEstimates {
    /// Returns the estimate of one item, in microseconds.
    pub(crate) fn item_us(&self, job: JobId, work: Work) -> Option<u64> {
        self.0.get(&job)?.get(work.group as usize)?.of(work.kind)
    }
}

/// Converts `measured`, which belongs to items whose estimate was `measured_estimate_us`, to an item
/// with the estimate `estimate_us`. If either is unknown, the item counts as one like those.
pub(crate) fn scale(measured: u64, measured_estimate_us: u64, estimate_us: Option<u64>) -> u64 {
    let scaled = estimate_us.and_then(|estimate_us| {
        (u128::from(measured) * u128::from(estimate_us)).checked_div(measured_estimate_us.into())
    });
    scaled.map_or(measured, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}
